"""Checks of the README and the manual. The site's strict build checks the links within docs/."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import typer

import geo_diloco
import geo_diloco.node
from benchmarks.fleet import report
from benchmarks.study import plot, worth
from geo_diloco.cli.app import app
from geo_diloco.common.machine_settings import SETTINGS

CODE = re.compile(r"^```.*?^```|``.+?``|`[^`\n]+`", re.M | re.S)
LINK = re.compile(r"\]\(\s*<?([^)\s>]+)>?(?:\s+\"[^\"]*\")?\s*\)|^ {0,3}\[[^\]^]+\]:\s*<?(\S+?)>?\s*$", re.M)
URL_SCHEME = re.compile(r"[a-z][a-z0-9+.-]*:", re.I)


def test_the_readmes_example_uses_real_flags_and_no_checkout(repository: Path) -> None:
    readme = (repository / "README.md").read_text(encoding="utf-8")
    commands = [shlex.split(line, comments=True) for line in re.findall(r"^geo-diloco (.+)", readme, re.M)]
    assert commands
    for arguments in commands:
        command = typer.main.get_command(app)
        while hasattr(command, "get_command"):
            command = command.get_command(None, arguments.pop(0))
        command.make_context("geo-diloco", arguments)
    assert not re.findall(r"^geo-diloco .*examples/", readme, re.M), "a user has no checkout"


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


def test_the_api_reference_lists_every_public_name(repository: Path) -> None:
    page = (repository / "docs/reference/api.md").read_text("utf-8")
    listed = re.findall(r"^::: geo_diloco(?:\.node)?\.(\w+)$", page, re.M)
    assert sorted(listed) == sorted({*geo_diloco.__all__, *geo_diloco.node.__all__})


def test_the_api_reference_lists_every_machine_setting(repository: Path) -> None:
    page = (repository / "docs/reference/api.md").read_text("utf-8")
    listed = page.partition("Its settings are")[2].partition(".")[0]
    assert re.findall(r"`(\w+)`", listed) == sorted(SETTINGS)


def test_the_fleets_table_and_its_label_are_those_of_the_stored_results() -> None:
    """Raising the package's version must not change them."""
    results = [json.loads(line) for line in report.RESULTS.read_text("utf-8").splitlines()]
    page = report.RESULTS.with_name("README.md").read_text("utf-8")
    above, table, _ = page.partition("\n".join(report.table(results)))
    assert table
    assert re.findall(r"\*Measured with version (\S+)\.\*", above) == [report.newest_version(results)]


def test_the_readmes_speed_ups_are_those_of_the_stored_results(repository: Path) -> None:
    readme = (repository / "README.md").read_text("utf-8")
    image = plot.IMAGE.read_text("utf-8")
    found = worth.outcomes(worth.RESULTS)
    for links, label in [("datacentre", "8 in distant datacentres"), ("home", "8 on home links")]:
        short, long = (found[worth.Arm(machines=8, links=links, budget=budget)].worth for budget in (0.5, 1))
        assert f"simulated | {label} | {short:.1f} to {long:.1f} |" in readme
        assert f"{long:.1f} times as fast" in image


def test_the_manual_is_outside_the_package(repository: Path, tracked: list[Path]) -> None:
    assert not [path for path in tracked if path.suffix == ".md" and path.is_relative_to(repository / "geo_diloco")]


def test_every_page_that_the_source_cites_exists(repository: Path, sources) -> None:
    cited = {page for source in sources for page in re.findall(r"[\w/-]+/[\w-]+\.md", source.text)}
    assert cited and not [page for page in cited if not (repository / page).is_file()]
