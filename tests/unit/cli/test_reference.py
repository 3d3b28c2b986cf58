"""The command reference is complete."""

import re

from geo_diloco.cli.app import _COMMANDS


def test_the_table_lists_every_command(repository):
    rows = re.findall(r"^\| (`.*?) \|", (repository / "docs/reference/cli.md").read_text(), re.MULTILINE)
    assert set(_COMMANDS) - set(re.findall(r"`([a-z-]+)", " ".join(rows))) == set()
