"""The README and the pages tell the truth: both commands, and links that lead somewhere."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

FIRST_COMMAND = "python3 -m venv .venv && .venv/bin/pip install -c constraints.txt . && .venv/bin/geo-diloco demo"
SECOND_COMMAND = (
    "python3 -m venv .venv-test && .venv-test/bin/pip install -c constraints.txt -e '.[test]' "
    "&& .venv-test/bin/python -m pytest"
)
README_LINES_MAX = 200
"""Of a page for new users; what they look up later has pages of its own."""
CODE = re.compile(r"^```.*?^```|``.+?``|`[^`\n]+`", re.M | re.S)
LINK = re.compile(r"\]\(\s*<?([^)\s>]+)>?(?:\s+\"[^\"]*\")?\s*\)|^ {0,3}\[[^\]^]+\]:\s*<?(\S+?)>?\s*$", re.M)
ELSEWHERE = re.compile(r"[a-z][a-z0-9+.-]*:", re.I)


def test_the_readme_has_both_commands_word_for_word(repository: Path) -> None:
    readme = (repository / "README.md").read_text(encoding="utf-8")
    assert readme.index(FIRST_COMMAND) < readme.index(SECOND_COMMAND)
    assert len(readme.splitlines()) <= README_LINES_MAX


# ---- links ---------------------------------------------------------------------------------------------------------


def _links(page: str) -> Iterator[str]:
    """Where the page's links lead, but for other sites."""
    for found in LINK.finditer(CODE.sub("``", page)):
        target = found[1] or found[2]
        if not ELSEWHERE.match(target):
            yield target


def _anchors(page: str) -> set[str]:
    """Of the page's headings, as GitHub makes them."""
    anchors: set[str] = set()
    for heading in re.findall(r"^#{1,6} +(.+?)[ #]*$", re.sub(r"^```.*?^```", "", page, flags=re.M | re.S), re.M):
        text = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading).lower()
        anchor = re.sub(r"[^\w\- ]", "", text).replace(" ", "-")
        number = 0
        while (each := f"{anchor}-{number}" if number else anchor) in anchors:
            number += 1
        anchors.add(each)
    return anchors


def _broken(page: Path, tracked: set[Path]) -> Iterator[str]:
    """Links to what is not in the repository, or to a heading that its page does not have."""
    for target in _links(page.read_text(encoding="utf-8")):
        name, _, anchor = target.partition("#")
        path = (page.parent / name).resolve() if name else page
        if path not in tracked and not any(path in each.parents for each in tracked):
            yield f"{page.name}: {target}: no such file"
        elif anchor and (path.suffix != ".md" or anchor not in _anchors(path.read_text(encoding="utf-8"))):
            yield f"{page.name}: {target}: no such heading"


def test_every_relative_link_leads_to_a_tracked_file_and_a_heading_in_it(repository: Path, tracked: list[Path]) -> None:
    files = {path.resolve() for path in tracked}
    pages = [path for path in sorted(files) if path.suffix == ".md"]
    assert len(pages) > 8
    broken = [f"{page.relative_to(repository).parent}/{each}" for page in pages for each in _broken(page, files)]
    assert not broken


def test_the_link_checker_finds_what_is_broken(tmp_path: Path) -> None:
    page, other = tmp_path / "a.md", tmp_path / "b.md"
    other.write_text("# One `two`\n\n```\n# no heading\n```\n## Links that can't, or can\n## One two\n", "utf-8")
    page.write_text(
        "[1](b.md) [2](b.md#one-two) [3](b.md#one-two-1) [4](b.md#links-that-cant-or-can) `[5](c.md)` [6](https://x.y)\n"
        "[7](c.md) [8](b.md#no-heading)\n[9](#nowhere)\n\n[ten]: d.md\n",
        "utf-8",
    )
    assert [each.split(": ")[1] for each in _broken(page, {page, other})] == [
        "c.md", "b.md#no-heading", "#nowhere", "d.md",
    ]  # fmt: skip


def test_every_page_is_found_from_the_readme(repository: Path, tracked: list[Path]) -> None:
    readme = repository / "README.md"
    linked = {(repository / target.partition("#")[0]).resolve() for target in _links(readme.read_text("utf-8"))}
    assert {path for path in tracked if path.suffix == ".md" and path.resolve() not in linked} == {readme}


def test_the_manual_is_outside_the_package(repository: Path, tracked: list[Path]) -> None:
    assert not [path for path in tracked if path.suffix == ".md" and path.is_relative_to(repository / "geo_diloco")]


def test_every_page_that_the_source_cites_exists(repository: Path, sources) -> None:
    cited = {page for source in sources for page in re.findall(r"[\w/-]+/[\w-]+\.md", source.text)}
    assert cited and not [page for page in cited if not (repository / page).is_file()]


def test_ci_runs_the_readmes_test_command(repository: Path) -> None:
    assert SECOND_COMMAND in (repository / ".ci" / "run").read_text(encoding="utf-8")
