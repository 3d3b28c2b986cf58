"""The DHT address of an invite's author does not count as a bootstrap."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from geo_diloco.node.services.locator import directory_status
from geo_diloco.runtime.wire.invite import Invite

HOSTED = "/dns4/bootstrap.example/tcp/31330/p2p/Qm1"
AUTHOR = ("/dns/founder.example/tcp/31341/p2p/Qm2", "/ip4/127.0.0.1/tcp/31341/p2p/Qm2")


@pytest.mark.parametrize(
    ("maddrs", "urls", "count"),
    [
        (AUTHOR, (), 0),
        ((HOSTED, *AUTHOR), (), 1),
        ((HOSTED,), (), 1),
        (AUTHOR, ("http://b.example:1",), 1),
        ((), (), 0),
    ],
)
def test_only_hosted_bootstraps_are_counted(maddrs, urls, count):
    invite = Invite(run="0" * 40, bootstraps=maddrs, bootstrap_urls=urls, contacts=("founder.example:31340",))
    directory = SimpleNamespace(num_bootstraps=len(invite.all_bootstraps), silent_since=5.0)
    assert directory_status(directory, invite) == {"bootstraps": {"count": count, "silent_since": 5.0}}
