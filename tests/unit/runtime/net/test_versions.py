"""A server refuses releases that cannot take part in its run, and nobody else."""

import asyncio

import pytest

from geo_diloco.errors import RefusedError
from geo_diloco.manifest import WIRE_VERSION, RunManifest, SyncSpec
from geo_diloco.runtime.net import control
from geo_diloco.runtime.net.control import connect_control
from geo_diloco.runtime.net.versions import REFUSALS_KEPT
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.wire import releases
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.releases import THIS_RELEASE, RunFeature, newest_feature
from geo_diloco.runtime.wire.signed import seal_envelope
from tests.support.runtime.samples import RUN, envelope, hello, served

pytestmark = pytest.mark.usefixtures("virtual_time")

FIRST_RELEASE = "Python/3.12 aiohttp/3.13.0"
BUFFERS = RunManifest(sync=SyncSpec(buffers=("running_var",)))


@pytest.mark.parametrize(
    ("agent", "manifest", "is_refused"),
    [
        (FIRST_RELEASE, RunManifest(), False),
        (FIRST_RELEASE, BUFFERS, True),
        (THIS_RELEASE.user_agent, BUFFERS, False),
        ("geo-diloco/0.10.0 wire/6", BUFFERS, False),
        ("curl/8.5.0", BUFFERS, False),
    ],
)
def test_only_an_older_release_is_refused_the_manifest(tmp_path, agent, manifest, is_refused):
    async def talk():
        async with served(BlobStore(tmp_path)) as it:
            it.server.versions.feature = lambda: newest_feature(manifest, manifest.rules())
            answers = []
            for _ in range(2):
                async with it.session.get(f"{it.url}/v1/run", headers={"User-Agent": agent}) as response:
                    answers.append((response.status, b"0.1.0, and the run needs 0.2.0" in await response.read()))
            assert answers == [(403, True) if is_refused else (200, False), (200, False)]
            assert [each["version"] for each in it.server.versions.refused()] == ["0.1.0"] * is_refused

    asyncio.run(talk())


def test_control_connections_are_refused_for_good_and_the_list_is_bounded(tmp_path):
    async def talk():
        async with served(BlobStore(tmp_path)) as it:
            it.server.versions.feature = lambda: RunFeature("teleportation", "99.0.0", lambda *_: True)
            for _ in range(REFUSALS_KEPT + 1):
                async with connect_control(it.session, it.url, me := Identity.generate(), RUN) as link:
                    link.send(seal_envelope(envelope(me.peer_id, link.peer, hello(), nonce=link.nonce, number=1), me))
                    assert await asyncio.wait_for(link.receive(), 10) is None and link.is_refused
                    assert f"{THIS_RELEASE.version}, and the run needs 99.0.0" in link.close_reason
            refused = it.server.versions.refused()
            assert (len(refused), refused[-1]["peer"], it.port.heard) == (REFUSALS_KEPT, me.peer_id, [])

    asyncio.run(talk())


@pytest.mark.parametrize(("step", "who"), [(-1, "the owner"), (1, "the joining peer")])
def test_another_wire_version_names_who_must_upgrade(tmp_path, monkeypatch, step, who):
    async def talk():
        async with served(BlobStore(tmp_path)) as it:
            monkeypatch.setattr(it.server.versions, "greeting_wire", lambda request: WIRE_VERSION + step)
            monkeypatch.setattr(control, "__version__", "7.8.9")
            with pytest.raises(RefusedError, match=f"{who} must upgrade") as raised:
                await control.check_peer_at(it.url, RUN, it.identity.peer_id)
            assert "7.8.9" in str(raised.value) and THIS_RELEASE.version in str(raised.value)

    asyncio.run(talk())


def test_an_amendment_does_not_hide_a_newer_feature(monkeypatch):
    manifest = RunManifest()
    assert releases.oldest_release(manifest, manifest.rules(), ["eta"]) == "0.1.0"
    assert releases.oldest_release(manifest, manifest.rules(), ["learning_rate"]) == "0.3.0"
    monkeypatch.setattr(releases, "FEATURES", (*releases.FEATURES, RunFeature("news", "0.6.0", lambda *_: True)))
    assert releases.oldest_release(manifest, manifest.rules(), ["learning_rate"]) == "0.6.0"
