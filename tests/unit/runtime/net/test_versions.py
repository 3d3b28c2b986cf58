"""Peers with different wire versions refuse each other at once, and say what to install."""

import asyncio

import pytest

from geo_diloco.manifest import WIRE_VERSION
from geo_diloco.runtime.net import control, signing
from geo_diloco.runtime.net.client import fetch_manifest
from geo_diloco.runtime.net.control import check_wire_version, connect_control
from geo_diloco.runtime.net.versions import REFUSALS_KEPT
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.wire.authorization import Principal
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.releases import THIS_RELEASE, WireMismatch
from geo_diloco.runtime.wire.signed import seal_envelope
from tests.support.runtime.samples import RUN, envelope, hello, served

pytestmark = pytest.mark.usefixtures("virtual_time")

OLDER = f"geo-diloco/0.15.0 wire/{WIRE_VERSION - 1}"
NEWER = f"geo-diloco/9.0.0 wire/{WIRE_VERSION + 1}"
INSTALL = f"v{THIS_RELEASE.version}"


@pytest.mark.parametrize(
    ("agent", "is_refused"),
    [(OLDER, True), (NEWER, True), (f"geo-diloco/9.0.0 wire/{WIRE_VERSION}", False), ("curl/8.5.0", False)],
)
def test_only_another_wire_version_is_refused(tmp_path, agent, is_refused):
    async def talk():
        async with served(BlobStore(tmp_path)) as it:
            async with it.session.get(f"{it.url}/v1/run", headers={"User-Agent": agent}) as response:
                assert response.status == (403 if is_refused else 200)
                text = await response.text()
            assert (INSTALL in text and "pip install" in text) == is_refused
            assert len(it.server.versions.refused()) == is_refused

    asyncio.run(talk())


def test_a_refused_client_stops_asking(tmp_path):
    async def talk():
        async with served(BlobStore(tmp_path)) as it:
            with pytest.raises(WireMismatch, match=f"{INSTALL}.*pip install"):
                async with signing.signed_session(Principal(RUN, Identity.generate()), [it.url]) as session:
                    session.headers["User-Agent"] = OLDER
                    with pytest.raises(signing.VersionRefused):
                        await fetch_manifest(session, it.url, RUN)
                    await asyncio.sleep(2 * signing.SECOND_OPINION_S)

    asyncio.run(talk())


def test_control_connections_are_refused_for_good_and_the_list_is_bounded(tmp_path):
    async def talk():
        async with served(BlobStore(tmp_path)) as it:
            it.session.headers["User-Agent"] = OLDER
            for _ in range(REFUSALS_KEPT + 1):
                async with connect_control(it.session, it.url, me := Identity.generate(), RUN) as link:
                    link.send(seal_envelope(envelope(me.peer_id, link.peer, hello(), nonce=link.nonce, number=1), me))
                    assert await asyncio.wait_for(link.receive(), 10) is None and link.is_refused
                    assert link.close_reason.endswith(f"the peer has geo-diloco 0.15.0 (wire {WIRE_VERSION - 1})")
            refused = it.server.versions.refused()
            assert (len(refused), refused[-1]["peer"], it.port.heard) == (REFUSALS_KEPT, me.peer_id, [])

    asyncio.run(talk())


@pytest.mark.parametrize(
    ("wire", "version", "said"),
    [
        (WIRE_VERSION + 1, "7.8.9", r"\); ask .* if 7\.8\.9 is not released .* the tag v7\.8\.9 .* pip install"),
        (WIRE_VERSION - 1, "0.15.0", r"ask the run's owner to upgrade all its peers .* v0\.15\.0 .* pip install"),
        (WIRE_VERSION + 1, "7.8.9; rm x", r"^the run has another wire version"),
    ],
)
def test_a_greeting_with_another_wire_version_names_what_to_install(tmp_path, monkeypatch, wire, version, said):
    greeting = control.greeting

    def other_greeting(access, nonce):
        with monkeypatch.context() as patch:
            patch.setattr(control, "WIRE_VERSION", wire)
            patch.setattr(control, "__version__", version)
            return greeting(access, nonce)

    async def talk():
        async with served(BlobStore(tmp_path)) as it:
            await check_wire_version(it.session, it.url, RUN)
            monkeypatch.setattr("geo_diloco.runtime.server.app.greeting", other_greeting)
            with pytest.raises(WireMismatch, match=said):
                await check_wire_version(it.session, it.url, RUN)

    asyncio.run(talk())
