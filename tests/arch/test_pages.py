"""Checks of the README and the manual. The site's strict build checks the links within docs/."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import typer

import geo_diloco
import geo_diloco.node
from geo_diloco.cli.app import app

DEMO_COMMAND = "python3 -m venv .venv && .venv/bin/pip install -c constraints.txt . && .venv/bin/geo-diloco demo"
TEST_COMMAND = (
    "python3 -m venv .venv-test && .venv-test/bin/pip install -c constraints.txt -e '.[test]' "
    "&& .venv-test/bin/python -m pytest"
)
CODE = re.compile(r"^```.*?^```|``.+?``|`[^`\n]+`", re.M | re.S)
LINK = re.compile(r"\]\(\s*<?([^)\s>]+)>?(?:\s+\"[^\"]*\")?\s*\)|^ {0,3}\[[^\]^]+\]:\s*<?(\S+?)>?\s*$", re.M)
URL_SCHEME = re.compile(r"[a-z][a-z0-9+.-]*:", re.I)
VERSION = re.compile(r"(?<![\d.])\d+\.\d+\.\d+(?!\.?\d)")
LABEL = re.compile(r"\bmeasured\s+(?:[\w-]+\s+){0,3}?version\s+(\d+\.\d+\.\d+)", re.I)
BASELINE = re.compile(r"^\*Measured [^*]*against\s+(\d+\.\d+\.\d+)\s+in\s+the\s+same\s+run", re.M)
COMMAND = re.compile(r"(?:`|^)(?:geo-diloco )?(?:bench \w|demo\b|simulate \w|python -m \w|pytest )", re.M)
FIGURE = re.compile(r"\|\s*[-+]?\d[\d.,]*\s*(?:%|\w{1,2})?\s*\||\d(?:%| times\b)")


def test_the_readme_has_both_commands_word_for_word(repository: Path) -> None:
    readme = (repository / "README.md").read_text(encoding="utf-8")
    assert readme.index(DEMO_COMMAND) < readme.index(TEST_COMMAND)


def test_the_readmes_example_uses_real_flags_and_files(repository: Path) -> None:
    readme = (repository / "README.md").read_text(encoding="utf-8")
    commands = [shlex.split(line) for line in re.findall(r"^geo-diloco (.+)", readme, re.M)]
    assert [name for name, *_ in commands] == ["bootstrap", "init", "start", "join", "export"]
    for name, *arguments in commands:
        typer.main.get_command(app).get_command(None, name).make_context(name, arguments)
    files = set(re.findall(r"examples/[\w.]+\w", readme))
    assert "examples/chats.jsonl" in files
    assert not [name for name in files if not (repository / name).is_file()]


def test_the_readme_needs_only_three_roles(repository: Path) -> None:
    prose = re.sub(r"\]\([^)]*\)", "]", CODE.sub("", (repository / "README.md").read_text(encoding="utf-8")))
    others = re.findall(r"syncer|standby|bootstrap|elector|follower|collector", prose, re.I)
    assert others == ["syncer"], "named once, because the programs print that word for the founder"


def _links(page: str) -> Iterator[str]:
    """Yield the targets of the page's relative links."""
    for found in LINK.finditer(CODE.sub("``", page)):
        target = found[1] or found[2]
        if not URL_SCHEME.match(target):
            yield target


def _anchors(page: str) -> set[str]:
    """Return the anchors that GitHub gives the page's headings."""
    anchors: set[str] = set()
    for heading in re.findall(r"^#{1,6} +(.+?)[ #]*$", re.sub(r"^```.*?^```", "", page, flags=re.M | re.S), re.M):
        text = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading).lower()
        anchor = re.sub(r"[^\w\- ]", "", text).replace(" ", "-")
        number = 0
        while (each := f"{anchor}-{number}" if number else anchor) in anchors:
            number += 1
        anchors.add(each)
    return anchors


def _broken_links(page: Path, tracked: set[Path]) -> Iterator[str]:
    """Yield a description of each link to a missing file or heading."""
    for target in _links(page.read_text(encoding="utf-8")):
        name, _, anchor = target.partition("#")
        path = (page.parent / name).resolve() if name else page
        if path not in tracked and not any(path in each.parents for each in tracked):
            yield f"{page.name}: {target}: no such file"
        elif anchor and (path.suffix != ".md" or anchor not in _anchors(path.read_text(encoding="utf-8"))):
            yield f"{page.name}: {target}: no such heading"


def test_pages_outside_the_manual_have_no_broken_links(repository: Path, tracked: list[Path]) -> None:
    files = {path.resolve() for path in tracked}
    pages = [path for path in sorted(files) if path.suffix == ".md" and not path.is_relative_to(repository / "docs")]
    assert repository / "README.md" in pages
    broken = [f"{page.relative_to(repository).parent}/{each}" for page in pages for each in _broken_links(page, files)]
    assert not broken


def test_the_link_checker_finds_what_is_broken_links(tmp_path: Path) -> None:
    page, other = tmp_path / "a.md", tmp_path / "b.md"
    other.write_text("# One `two`\n\n```\n# no heading\n```\n## Links that can't, or can\n## One two\n", "utf-8")
    page.write_text(
        "[1](b.md) [2](b.md#one-two) [3](b.md#one-two-1) [4](b.md#links-that-cant-or-can) `[5](c.md)` [6](https://x.y)\n"
        "[7](c.md) [8](b.md#no-heading)\n[9](#nowhere)\n\n[ten]: d.md\n",
        "utf-8",
    )
    assert [each.split(": ")[1] for each in _broken_links(page, {page, other})] == [
        "c.md", "b.md#no-heading", "#nowhere", "d.md",
    ]  # fmt: skip


def test_no_link_leaves_the_manual(repository: Path) -> None:
    """Such a link works on GitHub but not on the site, and the build reports it only if it leads to a page."""
    docs = repository / "docs"
    links = [(page, target) for page in docs.rglob("*.md") for target in _links(page.read_text("utf-8"))]
    assert not [(page, target) for page, target in links if not (page.parent / target).resolve().is_relative_to(docs)]


def test_the_index_and_the_navigation_list_every_page(repository: Path) -> None:
    docs = repository / "docs"
    pages = {path.relative_to(docs).as_posix() for path in docs.rglob("*.md")}
    indexed = {target.partition("#")[0] for target in _links((docs / "index.md").read_text("utf-8"))}
    assert pages - indexed == {"index.md"}
    assert set(re.findall(r"[\w/-]+\.md", (repository / "mkdocs.yml").read_text("utf-8"))) == pages


def _unsupported_figures(page: str) -> Iterator[str]:
    """Yield a description of each section of a benchmark page that mixes versions, or lacks its label or command."""
    for section in re.split(r"^#{2,} ", page, flags=re.M)[1:]:
        heading = section.partition("\n")[0]
        if set(VERSION.findall(section)) - {*LABEL.findall(section), *BASELINE.findall(section)}:
            yield f"{heading}: names another version"
        if FIGURE.search(CODE.sub("", section)) and not LABEL.search(section):
            yield f"{heading}: has no label"
        if LABEL.search(section) and not COMMAND.search(section):
            yield f"{heading}: has no command"


def test_every_figure_has_its_version_and_command(repository: Path) -> None:
    assert not list(_unsupported_figures((repository / "docs/reference/benchmarks.md").read_text("utf-8")))


def test_the_figure_checker_finds_unsupported_figures() -> None:
    page = (
        "# Benchmarks\n"
        "## Good\n*Measured with version 2.0.0, against 1.0.0 in the same run.*\n`bench a`: 5%, and 9% with 1.0.0.\n"
        "## Method\n`bench b --share 5%` starts 4 learners on 127.0.0.1.\n"
        "## Old\n*Measured with version 1.0.0.*\n`bench c`: 5%.\n"
        "## Mixed\n*Measured with version 2.0.0.*\n`bench d`: 5%, and 9% with version 1.0.0.\n"
        "### Unlabelled\n`bench e`\n| int4 | 0.47 GB |\n"
        "## Bare\n*Measured with version 2.0.0.*\n`Learner.step` takes 5%.\n"
    )
    assert list(_unsupported_figures(page)) == [
        "Mixed: names another version",
        "Unlabelled: has no label",
        "Bare: has no command",
    ]


def test_the_api_reference_lists_every_public_name(repository: Path) -> None:
    page = (repository / "docs/reference/api.md").read_text("utf-8")
    listed = re.findall(r"^::: geo_diloco(?:\.node)?\.(\w+)$", page, re.M)
    assert sorted(listed) == sorted({*geo_diloco.__all__, *geo_diloco.node.__all__})


def test_the_manual_is_outside_the_package(repository: Path, tracked: list[Path]) -> None:
    assert not [path for path in tracked if path.suffix == ".md" and path.is_relative_to(repository / "geo_diloco")]


def test_every_page_that_the_source_cites_exists(repository: Path, sources) -> None:
    cited = {page for source in sources for page in re.findall(r"[\w/-]+/[\w-]+\.md", source.text)}
    assert cited and not [page for page in cited if not (repository / page).is_file()]


def test_ci_runs_the_readmes_test_command(repository: Path) -> None:
    assert TEST_COMMAND in (repository / ".ci" / "run").read_text(encoding="utf-8")
