"""Only `migrations` knows which release stored what. Other source describes the stored form itself."""

import re

from geo_diloco.version import __version__

NUMBER = re.compile(r"(?<![\d.])0\.(\d+)\.0(?!\.?\d)")
"""Matches a number like those of our releases, but no IP address."""


def test_no_source_outside_migrations_names_a_release(package):
    newest = int(__version__.split(".")[1])
    paths = [each for each in package.rglob("*") if each.suffix in (".py", ".js", ".html", ".toml")]
    checked = [each for each in paths if each.relative_to(package).parts[0] not in ("migrations", "version.py")]
    assert len(checked) > 100
    named = [
        f"{path.relative_to(package)}: {found[0]}"
        for path in checked
        for found in NUMBER.finditer(path.read_text("utf-8"))
        if 1 <= int(found[1]) <= newest
    ]
    assert named == []
