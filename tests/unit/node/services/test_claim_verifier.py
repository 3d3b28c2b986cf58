"""A directory record counts only while its peer has standby rights."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from geo_diloco.node.services.claims import ClaimVerifier
from geo_diloco.protocol.access import AccessRole
from geo_diloco.runtime.wire.urls import address_from_url
from tests.support.node.locator_records import OURS
from tests.support.runtime.guarded_server import Site


@pytest.mark.parametrize("role", ["learner", "standby"])
def test_only_records_of_verified_standbys_are_returned(tmp_path: Path, role: AccessRole) -> None:
    site = Site(tmp_path, role=role)
    access = site.access_of(site.guest("learner"))

    async def scenario() -> None:
        records = [replace(OURS, peer=site.peer, address=address_from_url(site.url))]
        async with asyncio.TaskGroup() as probes:
            claims = ClaimVerifier(access, SimpleNamespace(start=probes.create_task), lambda: None)
            assert claims.verified(records) == []
        assert claims.verified(records) == (records if role == "standby" else [])
        site.publish(access, revoked_peers=(site.peer,))
        assert not access.is_standby(site.peer)

    site.serve(scenario)
