"""Peers that differ in what they send or store must differ in their package version."""

from geo_diloco.manifest import CORE_REVISION, FORMAT_VERSION, WIRE_VERSION
from geo_diloco.node.backup.record import BACKUP_VERSION
from geo_diloco.protocol.amendments import AMENDABLE
from geo_diloco.runtime.wire.releases import FEATURES, THIS_RELEASE, PeerRelease, incompatibility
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
    "0.16.0": {"wire": 6, "format": 5, "tape": 5, "core": 11, "backup": 1},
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


def test_features_name_releases_in_order():
    positions = [list(RELEASES).index(each.since) for each in FEATURES]
    assert positions == sorted(positions)


def test_amendable_settings_name_releases_in_order():
    """New fields go last, because the order of the fields is part of the stored form."""
    positions = [list(RELEASES).index(each.since) for each in AMENDABLE.values()]
    assert positions == sorted(positions)


def test_every_refusal_fits_a_close_frame():
    reasons = [incompatibility(PeerRelease("0.1.0", WIRE_VERSION), THIS_RELEASE, each) for each in FEATURES]
    reasons += [incompatibility(PeerRelease("0.1.0", WIRE_VERSION + step), THIS_RELEASE) for step in (-1, 1)]
    assert all(0 < len(each.encode()) <= 120 for each in reasons)
