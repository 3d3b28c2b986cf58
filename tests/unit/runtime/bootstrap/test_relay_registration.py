"""Who may register at a relay, and how a registration ends and returns."""

import asyncio
import stat
from dataclasses import replace

import pytest

from geo_diloco.bench.harness.relay import Flow, Relay
from geo_diloco.common.relay_address import RelayAddress
from geo_diloco.errors import ConfigError, RunDirError
from geo_diloco.runtime.bootstrap.relay import server as relay_server
from geo_diloco.runtime.bootstrap.relay.secret import SECRET_FILE, load_or_create_secret
from geo_diloco.runtime.net.relay import RelayDownError
from geo_diloco.runtime.server import relayed
from geo_diloco.runtime.server.relayed import try_relay
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.relay import (
    Accept,
    CircuitOpen,
    Connect,
    Incoming,
    Nearby,
    Register,
    RelayReport,
    _proof,
    _signed_text,
)
from geo_diloco.runtime.wire.urls import route_of
from tests.support.runtime.relays import FAR, NEAR, SECRET, claim, refusal_of, run_with_relay, until
from tests.support.runtime.samples import RUN

pytestmark = pytest.mark.usefixtures("virtual_time")

OWNER = Identity.generate()
ROUTE = route_of(OWNER.peer_id)
OTHER_SECRET = "another-secret-than-the-relays"


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    monkeypatch.setattr(relayed, "RETRY_S_MAX", 0.02)
    monkeypatch.setattr(relayed, "REFUSED_RETRY_S", 0.02)
    monkeypatch.setattr(relayed, "PING_S", 0.02)
    monkeypatch.setattr(relay_server, "PING_PAUSE_S", 0.001)


async def through_forwarder(site, flows):
    """Return the relay's address behind a forwarder, which passes every close on as an orderly one."""
    port = await site.stack.enter_async_context(Relay(site.port, flows).running())
    return RelayAddress(f"{NEAR}:{port}", SECRET)


# ---- who may register


def test_a_wrong_secret_is_a_setting_error():
    async def scenario(site):
        with pytest.raises(ConfigError) as caught:
            await site.stream_server(address=replace(site.address, secret=OTHER_SECRET))
        assert caught.value.__cause__.code == "wrong-secret"
        assert OTHER_SECRET not in str(caught.value)
        assert site.relay.num_registrations == 0

    run_with_relay(scenario)


def test_a_bootstrap_without_a_relay_is_a_setting_error():
    async def scenario(site):
        with pytest.raises(ConfigError) as caught:
            await site.stream_server()
        assert caught.value.__cause__.code == "off"

    run_with_relay(scenario, is_on=False)


def test_trying_a_relay_returns_the_failure_and_leaves_no_registration():
    async def scenario(site):
        assert await try_relay(site.address) is None
        await site.until_unused()
        assert (await try_relay(replace(site.address, secret=OTHER_SECRET))).code == "wrong-secret"
        await site.stop()
        assert isinstance(await try_relay(site.address), RelayDownError)

    run_with_relay(scenario)


def test_the_secret_does_not_give_another_peers_route():
    async def scenario(site):
        channel, nonce = await site.challenge()
        proof = _proof(SECRET, nonce, OWNER.peer_id, RUN, "0" * 32, None)
        signature = Identity.generate().sign(_signed_text(proof))
        channel.send(Register(peer=OWNER.peer_id, run=RUN, process="0" * 32, proof=proof, signature=signature))
        assert await refusal_of(channel.answer(RelayReport)) == "wrong-key"
        assert await refusal_of(site.open_circuit(ROUTE)) == "offline"

    run_with_relay(scenario)


def test_a_replayed_registration_is_refused():
    async def scenario(site):
        first, nonce = await site.challenge()
        overheard = claim(OWNER, nonce)
        first.send(overheard)
        await first.answer(RelayReport)
        replay, _ = await site.challenge()
        replay.send(overheard)
        assert await refusal_of(replay.answer(RelayReport)) == "wrong-secret"
        renewed, nonce = await site.challenge()
        renewed.send(claim(OWNER, nonce).model_copy(update={"signature": overheard.signature}))
        assert await refusal_of(renewed.answer(RelayReport)) == "wrong-key"
        assert await refusal_of((await site.channel(overheard)).answer(RelayReport)) == "malformed"

    run_with_relay(scenario)


@pytest.mark.parametrize("changed", [{"run": "1" * 40}, {"process": "1" * 32}, {"local": "127.0.0.1:1"}], ids=min)
def test_a_registration_that_was_changed_on_its_way_is_refused(changed):
    async def scenario(site):
        channel, nonce = await site.challenge()
        channel.send(claim(OWNER, nonce).model_copy(update=changed))
        assert await refusal_of(channel.answer(RelayReport)) == "wrong-secret"

    run_with_relay(scenario)


def test_a_second_process_with_the_same_key_does_not_displace_the_first(monkeypatch):
    async def scenario(site):
        first = await site.stream_server(identity=OWNER)
        monkeypatch.setattr(relayed, "SILENCE_S", 0.15)
        with pytest.raises(RunDirError) as caught:
            await site.stream_server(identity=OWNER)
        assert caught.value.__cause__.code == "in-use"
        await site.circuit(first)
        assert first.changes == [None]

    run_with_relay(scenario)


def test_a_new_process_gets_the_route_once_a_crashed_one_has_been_silent(monkeypatch):
    monkeypatch.setattr(relay_server, "SILENCE_S", 0.15)

    async def scenario(site):
        await site.register(OWNER)
        await site.circuit(await site.stream_server(identity=OWNER))
        assert site.relay.refusals["in-use"] > 0

    run_with_relay(scenario)


def test_a_server_whose_address_changes_replaces_its_registration():
    async def scenario(site):
        old = await site.register(OWNER)
        new = await site.register(OWNER, source="127.0.7.1")
        with pytest.raises((EOFError, ConnectionResetError)):
            await old.receive()
        await site.channel(Connect(route=ROUTE))
        assert (await new.answer(Incoming)).source == FAR
        assert site.relay.num_registrations == 1
        assert site.relay.has_server_at("127.0.7.1")
        assert not site.relay.has_server_at(NEAR)

    run_with_relay(scenario)


# ---- dialing back


def test_a_ticket_works_once_and_a_guessed_one_never():
    async def scenario(site):
        registration = await site.register(OWNER)
        client = await site.channel(Connect(route=ROUTE))
        ticket = (await registration.answer(Incoming)).ticket
        with pytest.raises(EOFError):
            await (await site.channel(Accept(ticket="0" * 32))).receive()
        accepted = await site.channel(Accept(ticket=ticket))
        await client.answer(CircuitOpen)
        with pytest.raises(EOFError):
            await (await site.channel(Accept(ticket=ticket))).receive()
        client.send(CircuitOpen())
        assert await accepted.receive() == CircuitOpen()

    run_with_relay(scenario)


def test_the_relay_never_dials_an_address_that_it_is_told(monkeypatch):
    monkeypatch.setattr(relay_server, "ACCEPT_S", 0.05)

    async def scenario(site):
        port, connections = await site.silent_listener()
        address = f"{NEAR}:{port}"
        await site.register(OWNER, local=address)
        assert await refusal_of(site.open_circuit(ROUTE)) == "no-answer"
        neighbour = await site.channel(Connect(route=ROUTE, prefers_direct=True), NEAR)
        assert await neighbour.receive() == Nearby(address=address)
        stranger = await site.channel(Connect(route=ROUTE, prefers_direct=True))
        assert await refusal_of(stranger.answer(Nearby)) == "no-answer"
        for request in (
            f'{{"type":"connect","route":"{address}"}}\n',
            f'{{"type":"connect","route":"{ROUTE}","address":"{address}"}}\n',
            f'{{"type":"nearby","address":"{address}"}}\n',
            f"CONNECT {address} HTTP/1.1\r\nHost: {address}\r\n\r\n",
        ):
            reader, writer = await site.stream()
            writer.write(request.encode())
            assert await reader.readline()
        assert not connections

    run_with_relay(scenario)


def test_a_client_that_leaves_early_frees_its_slot_and_the_servers_connection(monkeypatch):
    monkeypatch.setattr(relay_server, "ACCEPT_S", 1e6)

    async def scenario(site):
        registration = await site.register(OWNER)
        client = await site.channel(Connect(route=ROUTE))
        ticket = (await registration.answer(Incoming)).ticket
        client.transport.abort()
        await asyncio.sleep(0.01)
        accepted = await site.channel(Accept(ticket=ticket))
        await until(accepted.transport.is_closing)
        assert site.relay.num_circuits == 0

    run_with_relay(scenario)


def test_a_waiting_client_is_refused_as_soon_as_its_server_leaves(monkeypatch):
    monkeypatch.setattr(relay_server, "ACCEPT_S", 1e6)

    async def scenario(site):
        registration = await site.register(OWNER)
        client = await site.channel(Connect(route=ROUTE))
        await registration.answer(Incoming)
        registration.transport.close()
        await until(client.transport.is_closing)
        assert await refusal_of(client.answer(CircuitOpen)) == "no-answer"

    run_with_relay(scenario)


# ---- ending and returning


def test_a_server_that_stops_at_once_has_left():
    async def scenario(site):
        server = await site.stream_server(identity=OWNER)
        await server.registration.stop()
        await site.until_unused()
        assert await refusal_of(site.open_circuit(ROUTE)) == "left"

    run_with_relay(scenario)


def test_a_silent_server_is_offline_and_has_not_left(monkeypatch):
    monkeypatch.setattr(relay_server, "SILENCE_S", 0.05)

    async def scenario(site):
        (await site.register(OWNER)).transport.close()
        await site.until_unused()
        await site.register(OWNER)
        await site.until_unused()
        assert await refusal_of(site.open_circuit(ROUTE)) == "offline"

    run_with_relay(scenario)


@pytest.mark.parametrize("stage", ["registered", "registering"])
def test_a_server_that_gives_up_on_a_silent_relay_has_not_left(monkeypatch, stage):
    monkeypatch.setattr(relayed, "SILENCE_S", 0.1)
    monkeypatch.setattr(relayed, "ANSWER_S", 0.1)
    monkeypatch.setattr(relayed, "PING_S", 1e6)

    class LosesReports(Flow):
        passes = 2 if stage == "registered" else 1

        async def read(self, source):
            self.passes -= 1
            if self.passes < 0:
                await source.read()
            return await super().read(source)

    flows = [(Flow(), LosesReports())]

    async def first_connection_only(writer):
        return flows.pop() if flows else None

    async def scenario(site):
        server = await site.stream_server(identity=OWNER, address=await through_forwarder(site, first_connection_only))
        await until(lambda: any(server.changes))
        await site.until_unused()
        assert await refusal_of(site.open_circuit(ROUTE)) == "offline"

    run_with_relay(scenario)


def test_pings_keep_a_registration_and_measure_the_load(monkeypatch):
    monkeypatch.setattr(relayed, "SILENCE_S", 0.1)
    monkeypatch.setattr(relay_server, "SILENCE_S", 0.1)

    async def scenario(site):
        server = await site.stream_server()
        (_, writer), (reader, _) = await site.circuit(server)
        writer.write(bytes(250_000))
        await reader.readexactly(250_000)
        status = server.registration.status([])
        assert server.changes == [None]
        assert status.limit_bytes_per_s == 1_000_000
        assert status.bytes_per_s == pytest.approx(1_000_000, rel=0.5)
        assert 0.5 < status.held_share <= 1

    run_with_relay(scenario, bytes_per_s=1_000_000)


def test_a_server_waits_for_a_relay_that_is_down_and_returns_after_each_restart():
    async def scenario(site):
        await site.stop()
        server = await site.stream_server()
        for _ in range(2):
            await until(lambda: isinstance(server.changes[-1], RelayDownError))
            assert server.registration.status([]).problem
            await site.start()
            await until(lambda: server.changes[-1] is None)
            assert not server.registration.status([]).problem
            await site.circuit(server)
            await site.stop()

    run_with_relay(scenario)


def test_a_rotated_secret_locks_a_running_server_out_until_it_is_restored():
    async def scenario(site):
        server = await site.stream_server()
        await site.stop()
        await site.start(secret=OTHER_SECRET)
        await until(lambda: getattr(server.changes[-1], "code", "") == "wrong-secret")
        assert await refusal_of(site.open_circuit(server.route)) == "offline"
        site.relay.secret = SECRET
        await until(lambda: server.changes[-1] is None)

    run_with_relay(scenario)


# ---- the secret's file


def test_the_secret_is_private_and_lasts_until_its_file_is_removed(tmp_path):
    folder = tmp_path / "new" / "state"
    secret = load_or_create_secret(folder)
    assert RelayAddress.parse(f"relay://{secret}@host:1").secret == secret
    assert stat.S_IMODE((folder / SECRET_FILE).stat().st_mode) == 0o600
    assert load_or_create_secret(folder) == secret
    (folder / SECRET_FILE).unlink()
    assert load_or_create_secret(folder) != secret


def test_a_secret_saved_by_a_windows_editor_is_read(tmp_path):
    (tmp_path / SECRET_FILE).write_bytes(f"\ufeff{SECRET}\r\n".encode())
    assert load_or_create_secret(tmp_path) == SECRET


@pytest.mark.parametrize("content", [b"", b"short", b"\xff" * 32, b"two words " * 3, b"a" * 129], ids=len)
def test_a_damaged_secret_is_reported_and_kept(tmp_path, content):
    (tmp_path / SECRET_FILE).write_bytes(content)
    with pytest.raises(RunDirError):
        load_or_create_secret(tmp_path)
    assert (tmp_path / SECRET_FILE).read_bytes() == content


def test_a_state_folder_that_is_a_file_is_reported(tmp_path):
    (tmp_path / "state").touch()
    with pytest.raises(RunDirError):
        load_or_create_secret(tmp_path / "state")
