"""The folder of a stopped peer shows its last state, the last syncer and how to resume."""

import asyncio
import json
import shutil
from contextlib import asynccontextmanager

import pytest

from geo_diloco.errors import DirectoryError, TransferError
from geo_diloco.monitoring.dashboard.payload import page_json
from geo_diloco.node.folder.rundir import RunDir, hold
from geo_diloco.runtime.wire.status import RunStatus, SyncerInfo
from geo_diloco.tools.admin import locate, status, watch
from geo_diloco.tools.admin.stopped import last_known, stopped_role
from tests.support.node.finished_folder import LOCAL, RUN, folder


@pytest.fixture(autouse=True)
def _no_network(tmp_path, monkeypatch):
    @asynccontextmanager
    async def no_directory(*_):
        raise DirectoryError("no bootstrap answers")
        yield

    async def refused(session, url, run):
        raise TransferError(f"{url} is down")

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(locate, "fetch_manifest", refused)
    for module in (locate, status):
        monkeypatch.setattr(module, "visited_directory", no_directory)


@pytest.mark.parametrize("killed", [False, True])
def test_the_watcher_shows_the_folder_until_a_peer_answers(tmp_path, monkeypatch, killed):
    monkeypatch.setattr(watch, "LATE_S", 0.02)
    root = folder(tmp_path / "learner", finished=False, killed=killed)

    async def go():
        async with asyncio.timeout(60), watch.StatusWatcher(root, interval_s=0.02) as watcher:
            while not (seen := await watcher.next()).status:
                pass
            watcher._publish(RunStatus(run=RUN, seq=9))
            return seen, watcher.latest()

    seen, live = asyncio.run(go())
    page = json.loads(page_json(seen))
    assert page["stale"] and page["status"]["heldout"][-1][1] == 2.5 and str(tmp_path) not in page_json(seen)
    assert seen.health.problems[0].code == "peer_stopped" and "join INVITE" in seen.health.problems[0].remedy
    assert (live.status.seq, live.stale, live.stopped) == (9, False, None)


def test_status_says_how_to_resume_only_if_the_peer_is_stopped(tmp_path):
    root = folder(tmp_path / "founder", finished=False)
    shutil.copy(root / "identity.key", root / "key.pem")
    with pytest.raises(DirectoryError, match=f"founder is stopped.*geo-diloco start {root}.*dashboard {root}"):
        status.folder_status(root)
    held = hold(root)
    try:
        assert stopped_role(RunDir(root)) is None
    finally:
        held.release()


def test_a_damaged_or_finished_chain_has_no_last_state(tmp_path):
    damaged = RunDir(folder(tmp_path / "damaged", finished=False))
    damaged.chain.write_bytes(b"damaged\nthroughout\n")
    assert last_known(damaged).status is last_known(RunDir(folder(tmp_path / "over"))).status is None


def test_the_last_syncers_failure_is_reported_and_not_the_founders():
    finder = locate.PeerFinder(None, LOCAL, timeout_s=60)
    for port in (2, 1):
        asyncio.run(finder.ask(f"http://127.0.0.1:{port}", None))
    assert finder.why_not_from(SyncerInfo(peer="ab", address="127.0.0.1:2")) == "http://127.0.0.1:2 is down"
