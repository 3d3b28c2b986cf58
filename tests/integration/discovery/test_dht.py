"""The directory on the real DHT, with real processes on loopback."""

from __future__ import annotations

import asyncio
import dataclasses
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from geo_diloco.errors import DirectoryError
from geo_diloco.manifest import PeerId, RunId, Seq
from geo_diloco.runtime.bootstrap.service import open_bootstrap
from geo_diloco.runtime.discovery import dht
from geo_diloco.runtime.discovery.addresses import DirectoryAddresses
from geo_diloco.runtime.discovery.dht import PeerRecord, rank_candidates
from geo_diloco.runtime.discovery.p2pd import FOLDER_PREFIX, Daemon, DaemonOptions, StateFolder
from geo_diloco.runtime.wire.identity import Identity
from tests.support.ports import free_port
from tests.support.runtime.dht_sites import (
    LOOPBACK,
    RUN,
    Site,
    p2pd_of,
    processes_with,
    record_of,
    run,
    socket_folder_of,
    wait_until,
)
from tests.support.waiting import LIMIT_S

pytestmark = pytest.mark.integration


CHILD = """
import asyncio, sys, time
from pathlib import Path
folder, bootstrap, skew_s = Path(sys.argv[1]), sys.argv[2], float(sys.argv[3])
clock = time.time
time.time = lambda: clock() + skew_s
from geo_diloco.manifest import BootId, RunId, Seq, Term
from geo_diloco.runtime.discovery.addresses import DirectoryAddresses
from geo_diloco.runtime.discovery.dht import Directory, PeerRecord
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.discovery import dht, directory as rules, p2pd
rules.WITHDRAW_S = dht.WAIT_S = p2pd.CLOSE_S = 60.0

async def main():
    identity = Identity.generate()
    directory = await Directory.start(
        initial_peers=[bootstrap], addresses=DirectoryAddresses(listen=["/ip4/127.0.0.1/tcp/0"]),
        identity=identity, state_dir=folder,
        on_status=lambda status: print("status", status, flush=True),
    )
    await directory.wait_joined()
    run = RunId("ab" * 20)
    record = PeerRecord(run=run, peer=identity.peer_id, roles=("learner",), address="", term=Term(0),
                        boot=BootId("00"), head_seq=Seq(0), wire_version=1)
    await directory.publish(run, record)
    print("found", len(await directory.find(run)), identity.peer_id, flush=True)
    await asyncio.to_thread(sys.stdin.read)
    await directory.close()
    assert "hivemind.averaging" not in sys.modules, "only what a DHT needs is imported"
    print("closed", flush=True)

asyncio.run(main())
"""


@pytest.fixture(autouse=True)
def _long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lift the short limits that a busy machine exceeds. test_directory_rules.py tests them on a virtual clock."""
    monkeypatch.setattr(dht, "WAIT_S", 60.0)
    for limit in ("WITHDRAW_S", "OTHERS_WAIT_S", "CLOCK_S"):
        monkeypatch.setattr(f"geo_diloco.runtime.discovery.directory.{limit}", 60.0)


# ---- publishing and finding ------------------------------------------------------------------------------------


def test_a_late_joiner_finds_earlier_records_and_a_leaving_peer_disappears_at_once(tmp_path: Path) -> None:
    async def scenario(site: Site) -> None:
        bootstrap = await site.start()
        founder_id, learner_id = Identity.generate(), Identity.generate()
        founder = await site.start(bootstrap.visible_maddrs[0], identity=founder_id)
        syncer = record_of(founder_id, "syncer", term=1, address="127.0.0.1:31340")
        assert await founder.publish(RUN, syncer)
        learner = await site.start(bootstrap.visible_maddrs[0], identity=learner_id, client_mode=True)
        assert await learner.publish(RUN, record_of(learner_id))
        late = await site.start(bootstrap.visible_maddrs[0], client_mode=True)
        listed = await late.find(RUN)
        assert listed == [record_of(learner_id), syncer]
        assert rank_candidates(listed)[0] == syncer
        assert await late.find(RunId("cd" * 20)) == []
        newer = dataclasses.replace(syncer, head_seq=Seq(9))
        assert await founder.publish(RUN, newer)
        assert await late.find(RUN) == [newer, record_of(learner_id)]
        await founder.close()
        assert await late.find(RUN) == [record_of(learner_id)]

    run(scenario, tmp_path)


def test_records_survive_the_death_of_the_bootstrap_once_others_hold_them(tmp_path: Path) -> None:
    async def scenario(site: Site) -> None:
        bootstrap = await site.start()
        first_id = Identity.generate()
        first = await site.start(bootstrap.visible_maddrs[0], identity=first_id)
        second = await site.start(bootstrap.visible_maddrs[0])
        assert await first.publish(RUN, record_of(first_id))
        await bootstrap.close()
        assert await second.find(RUN) == [record_of(first_id)]

    run(scenario, tmp_path)


class Impostor:
    """Claims one peer's id and signs with another's key."""

    def __init__(self, claimed: PeerId) -> None:
        self.peer_id = claimed
        self._own = Identity.generate()

    def sign(self, data: bytes) -> str:
        return self._own.sign(data)


def test_a_forged_record_is_rejected_and_does_not_affect_other_records(tmp_path: Path) -> None:
    async def scenario(site: Site) -> None:
        bootstrap = await site.start()
        victim_id, other_id = Identity.generate(), Identity.generate()
        other = await site.start(bootstrap.visible_maddrs[0], identity=other_id)
        assert await other.publish(RUN, record_of(other_id))
        forger: Any = await site.start(bootstrap.visible_maddrs[0], identity=Impostor(victim_id.peer_id))
        forged = PeerRecord(**{**dataclasses.asdict(record_of(other_id, "syncer")), "peer": victim_id.peer_id})
        assert not await forger.publish(RUN, forged)
        node = forger._overlay._node  # and now with its own check switched off, so that it serves the forgery itself
        node.protocol.record_validator.validate = lambda record: True
        await forger.publish(RUN, forged)
        assert forged in await forger.find(RUN)
        reader = await site.start(bootstrap.visible_maddrs[0], client_mode=True)
        assert await reader.find(RUN) == [record_of(other_id)]

    run(scenario, tmp_path)


# ---- joining ---------------------------------------------------------------------------------------------------


async def _serve(folder: Path, listen: list[str], ready: asyncio.Future[list[str]]) -> None:
    async with open_bootstrap(DirectoryAddresses(listen=listen), folder) as (node, _):
        ready.set_result(node.visible_maddrs)
        await node.maintain(())


@asynccontextmanager
async def serving(folder: Path, port: int) -> AsyncIterator[str]:
    """Run a bootstrap while the context is active, and yield its address."""
    ready: asyncio.Future[list[str]] = asyncio.get_running_loop().create_future()
    task = asyncio.create_task(_serve(folder, [f"/ip4/127.0.0.1/tcp/{port}"], ready))
    try:
        await asyncio.wait((ready, task), return_when=asyncio.FIRST_COMPLETED)
        yield (await ready)[0]
    finally:
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task


@pytest.mark.slow
def test_a_bootstrap_keeps_its_address_and_is_found_again_after_it_was_down(tmp_path: Path) -> None:
    async def scenario(site: Site) -> None:
        port = free_port()
        async with serving(tmp_path / "boot", port) as maddr:
            assert f"/ip4/127.0.0.1/tcp/{port}/p2p/Qm" in maddr
        assert (tmp_path / "boot" / "identity.key").stat().st_mode & 0o777 == 0o600
        first_id = Identity.generate()
        joining = asyncio.create_task(site.start(maddr, identity=first_id))
        await wait_until(lambda: bool(site.reported))
        assert site.reported == [f"no bootstrap answers, trying again: {maddr}: connection refused"]
        async with serving(tmp_path / "boot", port) as again:
            assert again == maddr
            first = await joining
            assert await first.publish(RUN, record_of(first_id))
        assert not await first.publish(RUN, record_of(first_id)), "nobody else is there to take it"
        async with serving(tmp_path / "boot", port):
            assert await first.publish(RUN, record_of(first_id))
            second = await site.start(maddr)
            assert await second.find(RUN) == [record_of(first_id)]

    run(scenario, tmp_path)


def test_a_dead_bootstrap_is_reported_and_the_live_one_is_joined(tmp_path: Path) -> None:
    async def scenario(site: Site) -> None:
        bootstrap = await site.start()
        (alive,) = bootstrap.visible_maddrs
        dead = f"/ip4/127.0.0.1/tcp/{free_port()}/p2p/{alive.rpartition('/')[2]}"
        await site.start(dead, alive)
        assert site.reported[-1].startswith(f"joined through 1 of 2 DHT addresses; {dead}: ")

    run(scenario, tmp_path)


def test_a_bootstrap_with_another_identity_is_not_joined(tmp_path: Path) -> None:
    async def scenario(site: Site) -> None:
        bootstrap, other = await site.start(), await site.start()
        (maddr,), (wrong,) = bootstrap.visible_maddrs, other.visible_maddrs
        mixed = maddr.rpartition("/")[0] + "/" + wrong.rpartition("/")[2]
        joining = asyncio.create_task(site.start(mixed))
        await wait_until(lambda: bool(site.reported))
        assert site.reported[0].startswith("no bootstrap answers") and "peer id" in site.reported[0]
        joining.cancel()
        with pytest.raises(asyncio.CancelledError):
            await joining

    run(scenario, tmp_path)


def test_a_loop_that_stops_still_waits_for_the_daemon_that_it_was_closing(tmp_path: Path) -> None:
    binary = tmp_path / "daemon"
    binary.write_text("#!/bin/sh\ntrap '' TERM\necho 'Peer ID: any'\nexec sleep 60\n")
    binary.chmod(0o755)
    state = StateFolder(tmp_path)

    async def stop_while_closing():
        daemon = await Daemon.start(DaemonOptions(binary=binary, listen=()), state)
        closing = asyncio.create_task(daemon.close())
        await asyncio.sleep(0)
        return daemon, closing

    daemon, closing = asyncio.run(stop_while_closing())
    state.release()
    assert closing.cancelled()
    assert daemon._process.returncode is not None


def test_local_address_errors_are_raised_at_once(tmp_path: Path) -> None:
    async def scenario(site: Site) -> None:
        bootstrap = await site.start(state_dir=tmp_path / "first")
        (maddr,) = bootstrap.visible_maddrs
        with pytest.raises(DirectoryError, match="address already in use"):
            await site.start(listen=[maddr.rpartition("/p2p/")[0]])
        with pytest.raises(DirectoryError, match=r"not an address of the form .*IDENTITY"):
            await site.start("/ip4/127.0.0.1/tcp/1")
        with pytest.raises(DirectoryError, match="not an address of the form"):
            await site.start(listen=["localhost:31330"])
        with pytest.raises(DirectoryError, match="give the port"):
            await site.start(announce=LOOPBACK)
        with pytest.raises(DirectoryError, match="no address to listen on"):
            await site.start(listen=[])

    run(scenario, tmp_path)


def test_a_name_can_be_announced_and_dialled(tmp_path: Path) -> None:
    async def scenario(site: Site) -> None:
        port = free_port()
        announced = f"/dns/localhost/tcp/{port}"
        bootstrap = await site.start(listen=[f"/ip4/0.0.0.0/tcp/{port}"], announce=[announced])
        (maddr,) = bootstrap.visible_maddrs
        assert maddr.startswith(f"{announced}/p2p/")
        assert (await site.start(maddr)).num_contacts == 1

    run(scenario, tmp_path)


# ---- processes -------------------------------------------------------------------------------------------------


@asynccontextmanager
async def child(folder: Path, bootstrap: str, *, skew_s: float = 0) -> AsyncIterator[asyncio.subprocess.Process]:
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-W",
        "error",
        "-c",
        CHILD,
        str(folder),
        bootstrap,
        str(skew_s),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[3])},
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


async def output_after(process: asyncio.subprocess.Process, word: str) -> str:
    """Return the rest of the process's next output line that starts with `word`."""
    assert process.stdout is not None
    while line := (await process.stdout.readline()).decode():
        if line.startswith(word):
            return line.removeprefix(word).strip()
    raise AssertionError(f"the child ended before it said {word!r}")


@pytest.mark.slow
def test_a_clean_close_leaves_no_process_folder_or_record(tmp_path: Path) -> None:
    async def scenario(site: Site) -> None:
        bootstrap = await site.start()
        async with child(tmp_path / "child", bootstrap.visible_maddrs[0]) as process:
            await output_after(process, "found")
            noted = socket_folder_of(tmp_path / "child")
            assert len(processes_with(noted)) == 2 and Path(noted).name.startswith(FOLDER_PREFIX)
            assert process.stdin is not None
            process.stdin.close()
            assert await output_after(process, "closed") == ""
            assert not processes_with(noted), "gone before close returns"
            assert await process.wait() == 0
        assert not (tmp_path / "child" / "p2pd-folder").exists()
        assert await bootstrap.find(RUN) == [], "the record was withdrawn"

    run(scenario, tmp_path)


@pytest.mark.slow
def test_no_p2pd_survives_the_sigkill_of_its_owner(tmp_path: Path) -> None:
    async def scenario(site: Site) -> None:
        bootstrap = await site.start()
        async with child(tmp_path / "child", bootstrap.visible_maddrs[0]) as process:
            await output_after(process, "found")
            noted = socket_folder_of(tmp_path / "child")
            assert len(processes_with(noted)) == 2
            process.send_signal(signal.SIGKILL)
            await wait_until(lambda: not processes_with(noted))
            await wait_until(lambda: not os.path.exists(noted))
        again = await site.start(bootstrap.visible_maddrs[0], state_dir=tmp_path / "child")
        assert again.num_contacts >= 1

    run(scenario, tmp_path)


@pytest.mark.skipif(sys.platform != "linux", reason="the kernel of Linux does this")
def test_p2pd_does_not_outlive_a_killed_watchdog_and_is_started_again(tmp_path: Path) -> None:
    async def scenario(site: Site) -> None:
        bootstrap = await site.start()
        peer_id = Identity.generate()
        peer = await site.start(bootstrap.visible_maddrs[0], identity=peer_id, state_dir=tmp_path / "peer")
        p2pd = p2pd_of(tmp_path / "peer")
        watchdog, noted = p2pd.parent(), Path(socket_folder_of(tmp_path / "peer"))
        assert watchdog is not None and watchdog.memory_info().rss < 20e6
        watchdog.kill()
        await wait_until(lambda: not p2pd.is_running())
        assert await peer.publish(RUN, record_of(peer_id))
        assert await bootstrap.find(RUN) == [record_of(peer_id)]
        assert p2pd_of(tmp_path / "peer").pid != p2pd.pid
        assert noted not in list(noted.parent.iterdir())
        assert "p2pd ended and is started again" in " ".join(site.reported)

    run(scenario, tmp_path)


@pytest.mark.parametrize("is_chosen", [True, False], ids=["a port of its own", "any free port"])
def test_a_bootstrap_whose_p2pd_is_killed_comes_back_at_the_same_address(tmp_path: Path, is_chosen: bool) -> None:
    async def scenario(site: Site) -> None:
        async with serving(tmp_path / "boot", free_port() if is_chosen else 0) as maddr:
            killed = p2pd_of(tmp_path / "boot")
            killed.kill()
            await wait_until(lambda: not killed.is_running())
            assert (await site.start(maddr)).num_contacts == 1

    run(scenario, tmp_path)


def test_the_next_start_cleans_up_after_a_crash(tmp_path: Path) -> None:
    state = StateFolder(tmp_path / "state")
    left = tmp_path / f"{FOLDER_PREFIX}left"
    left.mkdir()
    (left / "p2pd.sock").touch()
    state.record_socket_folder(left)
    script = "import time; print('up', flush=True); time.sleep(900)"
    command = [sys.executable, "-c", script, f"-listen=/unix{left}/p2pd.sock"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as stale:
        # Until it has begun to run, its arguments may not be there to be found.
        assert stale.stdout is not None and stale.stdout.readline() == "up\n"
        state.sweep()
        # On a busy machine, the process may not be scheduled before SIGKILL follows.
        assert stale.wait(timeout=LIMIT_S) in (-signal.SIGTERM, -signal.SIGKILL)
    assert not left.exists() and not state.note.exists()
    state.sweep()
    state.release()


def test_a_copied_folder_leaves_the_p2pd_of_its_original_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    original = StateFolder(tmp_path / "original")
    sockets = tmp_path / f"{FOLDER_PREFIX}at-work"
    sockets.mkdir()
    original.record_socket_folder(sockets)
    shutil.copytree(original.path, tmp_path / "copy")
    monkeypatch.setattr(
        "geo_diloco.runtime.discovery.p2pd._end_processes", lambda marker: pytest.fail(f"sought {marker!r}")
    )
    copy = StateFolder(tmp_path / "copy")
    copy.sweep()
    assert sockets.exists() and not copy.note.exists()
    copy.release()
    original.release()


@pytest.mark.parametrize("sockets", [f"/tmp/{FOLDER_PREFIX}left", "/", "", "/home"])
def test_a_truncated_or_foreign_socket_folder_record_stops_no_process(
    tmp_path: Path, sockets: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "geo_diloco.runtime.discovery.p2pd._end_processes", lambda marker: pytest.fail(f"sought {marker!r}")
    )
    state = StateFolder(tmp_path / "state")
    state.record_socket_folder(Path(sockets))
    whole = state.note.read_text()
    is_ours = FOLDER_PREFIX in sockets
    for size in range(len(whole) if is_ours else len(whole) + 1):
        state.note.write_text(whole[:size])
        state.sweep()
    state.release()


@pytest.mark.slow
def test_a_state_folder_in_use_is_refused(tmp_path: Path) -> None:
    async def scenario(site: Site) -> None:
        bootstrap = await site.start()
        async with child(tmp_path / "child", bootstrap.visible_maddrs[0]) as process:
            await output_after(process, "found")
            with pytest.raises(DirectoryError, match=r"child is in use by another process"):
                await site.start(bootstrap.visible_maddrs[0], state_dir=tmp_path / "child")

    run(scenario, tmp_path)


@pytest.mark.parametrize("skew_s", [120, pytest.param(-120, marks=pytest.mark.slow)])
def test_a_peer_whose_clock_is_two_minutes_wrong_finds_and_is_found(tmp_path: Path, skew_s: float) -> None:
    async def scenario(site: Site) -> None:
        bootstrap = await site.start()
        right_id = Identity.generate()
        right = await site.start(bootstrap.visible_maddrs[0], identity=right_id)
        assert await right.publish(RUN, record_of(right_id))
        async with child(tmp_path / "child", bootstrap.visible_maddrs[0], skew_s=skew_s) as process:
            side = "ahead of" if skew_s > 0 else "behind"
            reported = re.search(rf"clock is (\d+) s {side} the directory's", await output_after(process, "status"))
            assert reported and int(reported[1]) == pytest.approx(120, abs=30), "the error is at most half a round trip"
            count, wrong_peer = (await output_after(process, "found")).split()
            assert count == "2"
            assert {record.peer for record in await right.find(RUN)} == {right_id.peer_id, wrong_peer}

    run(scenario, tmp_path)


def test_a_record_is_verified_once_however_often_it_is_looked_up(tmp_path, monkeypatch):
    checks = mock.Mock(wraps=dht.verify)

    async def scenario(site):
        identity = Identity.generate()
        first = await site.start()
        second = await site.start(*first.visible_maddrs, identity=identity)
        record = record_of(identity, "syncer", address="192.0.2.1:31340")
        await second.publish(RUN, record)
        monkeypatch.setattr(dht, "verify", checks)
        learner = await site.start(*first.visible_maddrs, client_mode=True)
        for _ in range(3):
            assert await learner.find(RUN) == [record]

    run(scenario, tmp_path)
    assert checks.call_count == 1


def test_closing_the_directory_closes_connections_that_hivemind_abandoned(tmp_path):
    async def scenario(site):
        directory = await site.start()
        _, writer = await directory._overlay._p2p._client.control.daemon_connector.open_connection()
        await directory.close()
        assert writer.is_closing()

    run(scenario, tmp_path)
