"""Snapshots and evaluations that hang delay neither merging nor the end of a run."""

from __future__ import annotations

import threading
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import geo_diloco
from benchmarks.parts.memory import MemoryPlan
from geo_diloco.errors import SlowError
from geo_diloco.learner.evaluation.heldout import Evaluator
from geo_diloco.learner.loop.builtin import train
from geo_diloco.manifest import EvalSpec, SyncSpec
from geo_diloco.node.api import founder
from geo_diloco.node.handlers import evaluation_model
from geo_diloco.protocol.syncer import evaluation as measuring
from geo_diloco.runtime.storage import snapshots
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("direct_peers")]

PLAN = MemoryPlan(size="1M", commits=12, learners=1, sequence_length=16, simulated=False, all_roles=False, pace_ms=0)
MANIFEST = replace(
    PLAN.manifest(),
    sync=SyncSpec(interval_steps=2, num_fragments=2, overlap_steps=1),
    evaluation=EvalSpec(every_seconds=0.1, sequences=4),
)


@pytest.mark.slow
def test_a_run_ends_while_both_hang_and_its_losses_follow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    proceed, calls = threading.Event(), []

    def block(owner: type, name: str) -> None:
        original = getattr(owner, name)

        def blocked(*arguments: Any, **options: Any) -> Any:
            calls.append(name)
            proceed.wait()
            return original(*arguments, **options)

        monkeypatch.setattr(owner, name, blocked)

    monkeypatch.setattr(evaluation_model, "MAPPED_BYTES_MIN", 0)
    monkeypatch.setattr(measuring, "EVALUATION_TIMEOUT_MS", 20)
    monkeypatch.setattr(snapshots, "SAVE_EVERY_COMMITS", 2)
    block(Evaluator, "measure")
    folder = tmp_path / "founder"
    with geo_diloco.found(MANIFEST, run_dir=folder, device="cpu") as run:
        try:
            (initial,) = snapshots.snapshots_in(folder / "state")
            assert [head.version for head in initial.heads] == [0, 0]
            block(snapshots.SnapshotStore, "_put")
            with geo_diloco.join(run.invite, run_dir=tmp_path / "learner", threads=1) as peer:
                assert "commits made" in train(peer).finish_reason
            wait_until(lambda: len(calls) >= 2, "both background jobs to start")
            assert sorted(calls) == ["_put", "measure"]
        finally:
            proceed.set()
        run.wait_finished()
        first, final = run.status()["heldout"]
        assert final[1] < first[1]
    with geo_diloco.found(folder) as resumed:
        resumed.wait_finished()
        assert resumed.status()["heldout"] == [first, final]
    assert calls.count("measure") == 2


def test_leaving_waits_as_long_as_the_snapshot_makes_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    shelf, clock = SimpleNamespace(num_stored=0), SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(founder, "time", clock)
    parts: Any = SimpleNamespace(
        snapshots=shelf, layout=SimpleNamespace(num_elements=[8]), run_dir=SimpleNamespace(root="run")
    )
    check = founder._stall_check(parts)
    for _ in range(10):
        shelf.num_stored += 1
        check()
        clock.now += founder.LEAVE_S - 1
        check()
    clock.now += 2
    with pytest.raises(SlowError, match="nothing was written"):
        check()
