"""Random faults in runs whose founder and standbys keep no more entries than their snapshots need."""

from __future__ import annotations

from dataclasses import replace

import pytest

from benchmarks.protocol.run import Run
from geo_diloco.sim.protocol.plans import drawn_plan
from tests.support.tiers import weekly


@pytest.mark.parametrize("seed", [2, 18, *weekly(*range(30, 60))])
def test_all_checks_hold_with_compaction(seed: int) -> None:
    run = Run(replace(drawn_plan(seed), compacts=True, entries_kept=0))
    run.go()
    assert any(process.disk.base is not None for process in run.world.processes())
