"""A server registers at several relays, and a client takes one that works. All are real, on loopback."""

import asyncio

import pytest

from geo_diloco.common.relay_address import RelayAddress
from geo_diloco.errors import ConfigError, RemoteProtocolError
from geo_diloco.runtime.net.client import PortClosedError, fetch_manifest, known_relays
from geo_diloco.runtime.net.control import connect_control
from geo_diloco.runtime.net.relay_choice import COMPARE_EVERY_S, KnownRelays
from geo_diloco.runtime.net.relay_watch import PROBE_S, QUIET_S
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.relay_list import RelayList
from geo_diloco.runtime.wire.urls import address_from_url
from tests.support.runtime.relays import NEAR, SECRET, another_site, run_with_relay, until
from tests.support.runtime.samples import RUN
from tests.support.runtime.servers import ME

pytestmark = pytest.mark.usefixtures("virtual_time")


async def registered(site, tmp_path, *relays):
    it = await site.peer(tmp_path, is_registered=False)
    await it.server.register(*relays)
    return it


def test_an_address_leads_to_its_server_after_its_relay_was_replaced(tmp_path):
    async def scenario(site):
        other = await another_site(site)
        it = await registered(site, tmp_path, site.address)
        session = await site.session()
        url = site.url_of(it.identity)
        it.server.relays.use([other.address])
        await until(lambda: len(it.server.relays.working) == 2)
        await fetch_manifest(session, url, RUN)  # the retired relay still works, and the answer names the new one
        await site.stop()
        await until(lambda: it.server.relays.working == [other.address])
        await fetch_manifest(session, url, RUN)
        assert known_relays(session).in_use(address_from_url(url)) == other.address.endpoint
        assert not it.server.relays.failures
        assert not it.server.relay_status().problem

    run_with_relay(scenario)


def test_a_relay_that_is_down_does_not_hide_that_the_server_has_stopped(tmp_path):
    async def scenario(site):
        other = await another_site(site)
        it = await registered(site, tmp_path, site.address, other.address)
        session = await site.session()
        await fetch_manifest(session, site.url_of(it.identity), RUN)
        await site.stop()
        await it.server.stop()
        await until(lambda: not other.relay.num_registrations)
        with pytest.raises(PortClosedError):
            await fetch_manifest(session, site.url_of(it.identity), RUN)

    run_with_relay(scenario)


def test_a_start_fails_only_if_no_relay_accepts_the_server(tmp_path):
    async def scenario(site):
        other = await another_site(site)
        wrong = RelayAddress(site.address.endpoint, "not-the-secret-of-this-relay")
        it = await registered(site, tmp_path / "one", wrong, other.address)
        await until(lambda: list(it.server.relays.failures) == [wrong])
        with pytest.raises(ConfigError, match="refused the secret"):
            await registered(site, tmp_path / "two", wrong)

    run_with_relay(scenario)


class Freezer:
    """Forwards a port to a relay, until it is frozen."""

    async def start(self, site):
        self.is_frozen = False
        self._site = site
        self.address = RelayAddress(f"{NEAR}:{await site.listener(self._forward)}", SECRET)
        return self

    async def _forward(self, reader, writer):
        self._site.stack.callback(writer.close)
        far_reader, far_writer = await self._site.stream(writer.get_extra_info("peername")[0])
        await asyncio.gather(self._copy(reader, far_writer), self._copy(far_reader, writer), return_exceptions=True)

    async def _copy(self, reader, writer):
        while data := await reader.read(1 << 16):
            if not self.is_frozen:
                writer.write(data)
        if not self.is_frozen:
            writer.close()


@pytest.mark.slow
@pytest.mark.parametrize("is_other_up", [True, False])
def test_a_link_through_a_frozen_relay_is_closed_if_another_answers(tmp_path, is_other_up):
    async def scenario(site):
        other = await another_site(site)
        freezer = await Freezer().start(site)
        it = await registered(site, tmp_path, freezer.address)
        session = await site.session()
        known_relays(session).contacts = lambda: [f"{other.address.endpoint}/{'0' * 32}"]
        url = site.url_of(it.identity).replace(site.address.endpoint, freezer.address.endpoint)
        known_relays(session).take_statement(url.rpartition("/")[2], freezer.address.endpoint)
        async with connect_control(session, url, ME, RUN) as link:
            if not is_other_up:
                await other.stop()
            freezer.is_frozen = True
            receiving = asyncio.ensure_future(link.receive())
            await asyncio.wait([receiving], timeout=QUIET_S + PROBE_S + 2)
            assert link.is_closing == is_other_up
            receiving.cancel()

    run_with_relay(scenario)


def test_the_quickest_relay_is_kept_until_they_are_compared_again(monkeypatch):
    route = "a" * 32
    delays = {"far:1": 0.3, "near:1": 0.1}
    tried = []

    async def attempt(endpoint):
        tried.append(endpoint)
        await asyncio.sleep(delays[endpoint])
        return endpoint

    async def main():
        relays = KnownRelays()
        relays.take_statement(route, "far:1,near:1,not an endpoint")
        assert await relays.connect(f"far:1/{route}", attempt, pytest.fail) == "near:1"
        delays["far:1"] = 0.01
        assert await relays.connect(f"far:1/{route}", attempt, pytest.fail) == "near:1"
        assert tried == ["far:1", "near:1", "near:1"]
        monkeypatch.setattr("geo_diloco.runtime.net.relay_choice.COMPARE_EVERY_S", -COMPARE_EVERY_S)
        assert await relays.connect(f"far:1/{route}", attempt, pytest.fail) == "far:1"

    asyncio.run(main())


def test_a_list_of_relays_counts_only_with_the_owners_signature_for_this_run():
    owner = Identity.generate()
    relays = RelayList(run=RUN, serial=1, relays=f"relay://{SECRET}@relay.example:1")
    assert RelayList.verified(relays.signed(owner), run=RUN, owner=owner.peer_id) == relays
    for signer, run in ((Identity.generate(), RUN), (owner, "0" * 40)):
        with pytest.raises(RemoteProtocolError):
            RelayList.verified(relays.signed(signer), run=run, owner=owner.peer_id)
