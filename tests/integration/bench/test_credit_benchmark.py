"""More volunteers than the ledger's table holds keep their credit through compaction, a late standby and a takeover."""

import pytest

from benchmarks.credit import commits_for, measure
from geo_diloco.node.roles import base
from geo_diloco.node.services import compaction
from geo_diloco.runtime.storage import snapshots

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(600)]


def test_the_credited_tokens_equal_the_merged_ones(tmp_path, monkeypatch):
    monkeypatch.setattr(base, "ENTRIES_KEPT", 500)
    monkeypatch.setattr(compaction, "COMPACT_FROM", 0)
    monkeypatch.setattr(snapshots, "SAVE_EVERY_COMMITS", 4)
    result = measure(tmp_path, count=3000, at_once=150, commits=commits_for(3000, 150), seed=0)
    assert result["is_compacted"] and result["people"] == 3000 < result["machines"]
    assert result["wrong_people"] == 0 and result["credited"] == result["merged"] > 0
