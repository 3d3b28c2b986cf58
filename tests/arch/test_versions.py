"""Peers that differ in what they send or store must differ in their package version."""

import ast

from geo_diloco.manifest import CORE_REVISION, FORMAT_VERSION, WIRE_VERSION
from geo_diloco.node.backup.record import BACKUP_VERSION
from geo_diloco.tape import TAPE_VERSION
from geo_diloco.version import __version__

RELEASES = {
    "0.1.0": {"wire": 6, "format": 5, "tape": 4, "core": 2, "backup": 1},
    "0.2.0": {"wire": 6, "format": 5, "tape": 4, "core": 3, "backup": 1},
    "0.3.0": {"wire": 6, "format": 5, "tape": 4, "core": 3, "backup": 1},
    "0.4.0": {"wire": 6, "format": 5, "tape": 5, "core": 4, "backup": 1},
    "0.5.0": {"wire": 6, "format": 5, "tape": 5, "core": 5, "backup": 1},
    "0.6.0": {"wire": 6, "format": 5, "tape": 5, "core": 6, "backup": 1},
    "0.7.0": {"wire": 6, "format": 5, "tape": 5, "core": 6, "backup": 1},
    "0.8.0": {"wire": 6, "format": 5, "tape": 5, "core": 7, "backup": 1},
    "0.9.0": {"wire": 6, "format": 5, "tape": 5, "core": 7, "backup": 1},
    "0.10.0": {"wire": 6, "format": 5, "tape": 5, "core": 7, "backup": 1},
    "0.11.0": {"wire": 6, "format": 5, "tape": 5, "core": 7, "backup": 1},
    "0.12.0": {"wire": 6, "format": 5, "tape": 5, "core": 8, "backup": 1},
    "0.13.0": {"wire": 6, "format": 5, "tape": 5, "core": 9, "backup": 1},
    "0.14.0": {"wire": 6, "format": 5, "tape": 5, "core": 10, "backup": 1},
    "0.15.0": {"wire": 6, "format": 5, "tape": 5, "core": 11, "backup": 1},
    "0.16.0": {"wire": 7, "format": 5, "tape": 5, "core": 12, "backup": 1},
}
"""Append a row for each package version. Never edit one. 0.7.0 to 0.11.0 were not released."""


def test_a_changed_format_has_a_new_package_version():
    current = {
        "wire": WIRE_VERSION,
        "format": FORMAT_VERSION,
        "tape": TAPE_VERSION,
        "core": CORE_REVISION,
        "backup": BACKUP_VERSION,
    }
    assert list(RELEASES.items())[-1] == (__version__, current), "raise __version__, and append a row to RELEASES"


def test_no_call_of_map_needs_python_3_14(sources):
    """Training also runs on GPU images with Python 3.12, where the syntax can be lowered but a built-in cannot."""
    calls = [(each.path, node) for each in sources for node in each.nodes if isinstance(node, ast.Call)]
    assert [(path, call.lineno) for path, call in calls if call.keywords and ast.unparse(call.func) == "map"] == []
