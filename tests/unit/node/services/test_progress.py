"""What a peer tells whoever started it: nothing that is usual reads like trouble, and silence lasts a minute."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.manifest import CodecSpec, FragmentId, PeerId, RunRules, SyncSpec, Version
from geo_diloco.node.folder.finished import saved_setbacks
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.services.progress import EVERY_S, FIRST_S, NAMED_MAX, ProgressLogger
from geo_diloco.protocol.effects import TokensMerged
from geo_diloco.protocol.reasons import Why
from geo_diloco.protocol.status import LearnerStatus, MissingWork, Waiting

ANN, BEN, SYNCER = (PeerId(letter * 64) for letter in "abc")
MERGED = TokensMerged(FragmentId(0), Version(1), 100)


def learner(peer: PeerId, *, connected: bool = True, rate: int | None = 900) -> LearnerStatus:
    return LearnerStatus(
        peer=peer,
        host=f"box-{peer[0]}",
        connected=connected,
        step=0,
        tokens=0,
        step_time_us=0,
        loss=None,
        upload_bytes_per_s=0,
        share=None,
        doing=Why.TRAINING() if connected else Why.AWAY(),
        uplink="",
        tokens_per_s=rate,
    )


class Peer:
    """A fake core and driver for a `ProgressLogger`, with a manual clock."""

    def __init__(self, folder: Path, *, may_serve: bool = True) -> None:
        self.ms = 1_000_000
        self.serves, self.peer = False, ANN
        self.ledger = SimpleNamespace(finished=None, heads=[], seq=9)
        self.election = SimpleNamespace(opened=SimpleNamespace(syncer=SYNCER), record=SimpleNamespace(term=2))
        self.is_connected = True
        self.fields: dict[str, Any] = {
            "progress": 0.25,
            "num_commits": 0,
            "tokens_total": 4096,
            "rules": RunRules(),
            "finished": None,
            "heldout": ((7, 2.5),),
            "totals": (),
            "learners": (),
            "waiting": (),
            "training": None,
            "missing_work": None,
            "plan": None,
            "deadline_ms": None,
            "contributors": (),
            "uplink": "",
            "election": SimpleNamespace(candidacy="1 of the 2 electors needed are here", dialled=None),
        }
        self.file = folder / "log.jsonl"
        driver: Any = self
        log = EventLog(self.file)
        connected: Callable[[], bool] = lambda: self.is_connected  # noqa: E731
        self.why_full = ""
        self.logger = ProgressLogger(
            driver,
            log,
            folder=folder,
            may_serve=may_serve,
            is_connected=connected,
            why_full=lambda: self.why_full,
        )

    @property
    def core(self) -> Peer:
        return self

    def now(self) -> int:
        return self.ms

    def status(self, now: int) -> Any:
        return SimpleNamespace(**self.fields)

    async def wait_until(self, holds: Callable[[], bool]) -> None:
        self.ledger.finished = self.fields["finished"] = "3 minutes are over"

    def poll(self, after_s: float = 0.0, **fields: Any) -> list[str]:
        """Advance the clock, update the status, and return the newly logged lines."""
        before = len(self.logged())
        self.ms += round(after_s * 1000)
        self.fields |= fields
        self.logger.poll()
        return self.logged()[before:]

    def logged(self) -> list[str]:
        lines = map(json.loads, self.file.read_text().splitlines())
        return [f"{line['topic']}: {line['text']}" for line in lines]


@pytest.fixture
def peer(tmp_path: Path) -> Peer:
    return Peer(tmp_path)


def test_a_peer_that_has_handed_over_does_not_name_itself_as_the_syncer(peer):
    peer.peer = SYNCER
    assert peer.poll(FIRST_S)[0].endswith("not connected to a syncer")


def test_a_learner_logs_its_progress_once_a_minute(peer: Peer) -> None:
    training = SimpleNamespace(step=7, tokens=7168, loss=2.25, is_waiting=False)
    assert peer.poll() == []
    peer.logger.merged(MERGED)
    logged = (
        "step 7, loss 2.2500, 7168 tokens, took part in 1 round; "
        "25% of the run is done, 3 commits; cccccccc is the syncer"
    )
    assert peer.poll(FIRST_S, training=training, num_commits=3) == [f"run: {logged}"]
    training.step = 8
    assert peer.poll(EVERY_S - 1) == []
    peer.is_connected = False
    assert peer.poll(1, uplink="takes part in 1 of 2 rounds")[0].endswith(
        "took part in 1 round; 25% of the run is done, 3 commits; not connected to a syncer, training continues"
    )


def test_rounds_abandoned_by_a_reform_are_not_counted(peer: Peer) -> None:
    peer.logger.merged(MERGED)
    peer.logger.merged(TokensMerged(FragmentId(0), Version(1), 0))
    peer.logger.merged(TokensMerged(FragmentId(0), Version(1), -100))
    assert peer.logger.num_rounds == 0


def test_a_syncer_logs_joins_departures_and_the_first_commit(peer: Peer) -> None:
    peer.serves = True
    assert peer.poll() == [], "whoever started it was told that it is open"
    assert peer.poll(5, learners=(learner(ANN),)) == ["learners: box-a joined; 1 learner now"]
    both = (learner(ANN), learner(BEN))
    assert peer.poll(1, learners=both, num_commits=1) == [
        "learners: box-b joined; 2 learners now",
        "run: 1 commit: learners' work is being merged",
    ]
    gone = (learner(ANN, connected=False), learner(BEN))
    assert peer.poll(1, learners=gone, num_commits=2) == ["learners: box-a left; 1 learner now"]
    logged = "run: 25% of the run is done, 3 commits; 1 learner at 900 tokens/s; held-out loss 2.5000"
    assert peer.poll(FIRST_S, num_commits=3) == [logged]


def test_a_syncer_names_a_silent_learner_once_and_does_not_count_it(peer: Peer) -> None:
    peer.serves = True
    peer.poll(learners=(learner(ANN), learner(BEN)), num_commits=3)
    silent = replace(learner(BEN), doing=Why.SILENT(), idle_ms=40_000)
    assert peer.poll(1, learners=(learner(ANN), silent)) == ["learners: box-b has reported no step for 40 s"]
    (logged,) = peer.poll(FIRST_S, learners=(learner(ANN), replace(silent, idle_ms=50_000)))
    assert "1 learner at 900 tokens/s, and 1 silent" in logged


def test_a_run_without_an_end_counts_tokens(peer: Peer) -> None:
    assert "; 4.1k tokens are merged, 0 commits" in peer.poll(FIRST_S, progress=0.0)[0]


def test_learners_that_join_together_are_logged_in_one_line(peer: Peer) -> None:
    peer.serves = True
    many = tuple(learner(PeerId(f"{number:x}" * 64)) for number in range(NAMED_MAX + 5))
    (logged,) = peer.poll(1, learners=many)
    assert logged.endswith(f", 5 more joined; {NAMED_MAX + 5} learners now") and logged.count("box-") == NAMED_MAX


def test_a_syncer_without_learners_or_commits_says_what_it_waits_for(peer: Peer) -> None:
    peer.serves = True
    assert "no learners are connected: they can join with an invite from the owner" in peer.poll(FIRST_S)[0]
    soon = (
        Waiting(fragment=FragmentId(0), reason="", due_ms=97_000),
        Waiting(fragment=FragmentId(1), reason="", due_ms=90_000),
    )
    (logged,) = peer.poll(EVERY_S, waiting=soon, learners=(learner(ANN, rate=None),))[1:]
    assert logged.endswith("1 learner; held-out loss 2.5000; the next round is due in 90 s"), "this is no trouble"
    waiting = (soon[0], Waiting(fragment=FragmentId(1), reason="quorum: 0 of 2"))
    (logged,) = peer.poll(EVERY_S, waiting=waiting)
    assert logged.endswith("no commit yet: fragment 1 waits: quorum: 0 of 2")
    peer.poll(EVERY_S, num_commits=4)
    (logged,) = peer.poll(EVERY_S, waiting=waiting)
    assert logged.endswith("no commit in the last minute: fragment 1 waits: quorum: 0 of 2")
    (logged,) = peer.poll(EVERY_S, waiting=(Waiting(fragment=FragmentId(1), reason=Why.BELOW_QUORUM(0, 1, 1)),))
    assert logged.endswith("no commit in the last minute: waiting for learners to send their work")
    peer.why_full = "disk full"
    (logged,) = peer.poll(EVERY_S)
    assert logged.endswith("no commit in the last minute: waiting for the disk")


def test_a_standby_logs_its_role_and_its_takeover(peer: Peer) -> None:
    assert peer.poll() == []
    peer.serves = True
    assert peer.poll(5) == ["syncer: this peer is now the syncer"], "soon after it began, too"
    peer.serves = False
    assert peer.poll(5) == [
        "run: a standby, not yet reached by the syncer; 25% of the run is done, 0 commits; cccccccc is the syncer"
    ]


def test_a_standby_that_can_not_take_over_says_why(peer: Peer) -> None:
    peer.is_connected = False
    logged = "a standby that reaches no syncer: 1 of the 2 electors needed are here; 25% of the run is done, 0 commits"
    assert peer.poll(FIRST_S) == [f"run: {logged}"]


def test_a_syncer_elected_mid_run_logs_no_first_commit(peer: Peer) -> None:
    peer.poll(FIRST_S, num_commits=17)
    peer.serves = True
    assert [line.partition(":")[0] for line in peer.poll(5, num_commits=18)] == ["syncer"]
    other = peer.logger = ProgressLogger(
        peer,  # type: ignore[arg-type]
        EventLog(peer.file),
        folder=peer.file.parent,
        may_serve=True,
        is_connected=lambda: True,
    )
    assert peer.poll(1) == [] and other.num_rounds == 0


@pytest.mark.parametrize("may_serve", [True, False])
def test_the_final_line_has_the_totals_and_the_export_command(tmp_path: Path, may_serve: bool) -> None:
    peer = Peer(tmp_path, may_serve=may_serve)
    asyncio.run(peer.logger.run())
    logged = peer.logged()
    assert "finished: the run is finished (3 minutes are over): 0 commits, 4,096 tokens merged" in logged
    assert (f"geo-diloco export {tmp_path} --to my-model" if may_serve else "of the founder") in logged[-1]


def test_the_syncer_saves_the_setbacks_as_soon_as_the_run_is_finished(tmp_path):
    peer = Peer(tmp_path)
    peer.serves = True
    peer.fields["missing_work"] = MissingWork(0.073, 1)
    peer.ledger.finished = peer.fields["finished"] = "3 minutes are over"
    asyncio.run(peer.logger.run())
    assert saved_setbacks(RunDir(tmp_path)).missing_share == 0.073


@pytest.mark.parametrize(("rollback", "is_shown"), [(7, True), (8, False)])
def test_the_loss_of_discarded_weights_is_not_logged(tmp_path, rollback, is_shown):
    peer = Peer(tmp_path)
    peer.serves, peer.ledger.heads = True, [SimpleNamespace(rollback=rollback)]
    assert ("held-out loss 2.5000" in peer.poll(FIRST_S)[-1]) == is_shown


def test_a_server_without_its_relay_says_so_instead_of_asking_for_learners(tmp_path):
    peer = Peer(tmp_path)
    peer.serves = True
    peer.logger.relay_problem = lambda: "the relay does not answer"
    (line,) = peer.poll(FIRST_S)
    assert line.endswith("because the relay does not answer")


def test_the_syncer_logs_a_change_of_the_interval_or_a_codec(tmp_path):
    peer = Peer(tmp_path)
    peer.serves = True
    peer.logger.poll()
    peer.fields["rules"] = RunRules(sync=SyncSpec(interval_steps=120), codec_up=CodecSpec(name="sparse"))
    peer.logger.poll()
    peer.logger.poll()
    records = map(json.loads, peer.file.read_text().splitlines())
    assert [each["text"] for each in records if each["topic"] == "plan"] == [
        "fragments are now merged every 120 steps, with sparse contributions and int4 updates"
    ]
