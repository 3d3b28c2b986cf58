"""Most electors are gone for good: the owner reforms the run, and it goes on with what is left."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from geo_diloco.errors import ConfigError, DirectoryError
from geo_diloco.node import amend, reform, replay
from geo_diloco.protocol.messages import Commit, Reform
from tests.support.elected_run import ElectedRun, SmallRun

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900), pytest.mark.slow, pytest.mark.paced]


@pytest.fixture
def run(tmp_path: Path) -> Iterator[ElectedRun]:
    made = SmallRun(tmp_path, num_commits=10_000)
    yield made
    made.close()


def test_the_owner_goes_on_without_most_electors(run: ElectedRun, request: pytest.FixtureRequest) -> None:
    run.begin()
    key = run.root / "founder" / "key.pem"
    left = run.standby_dir(2)
    # Either the syncer's lease or, if the syncer is slow to answer, the standbys show the majority.
    with pytest.raises(ConfigError, match=r"[23] of 3 electors .* a majority: .*would discard durable commits"):
        reform(str(left), ["all-live"], key=key, confirm=lambda text: True)
    run.kill(run.root / "founder", run.standby_dir(1))
    run.wait(lambda: run.wait_status_of(left)["role"] != "syncer", "the last elector to be without a majority")
    before = run.commits()
    with pytest.raises(DirectoryError, match="nobody serves this run now"):
        amend(str(left), ["quorum=1"], key=key, limit_s=2.0)
    with pytest.raises(ConfigError, match="not that of the run's owner"):
        reform(str(left), ["all-live"], key=left / "identity.key", confirm=lambda text: True)
    with ThreadPoolExecutor() as pool:  # each surveys the peers for several seconds, and changes nothing
        dry_run = pool.submit(reform, str(left), ["all-live"], key=key, dry_run=True, confirm=lambda text: False)
        unknown = pool.submit(reform, str(left), ["nobody"], key=key, confirm=lambda text: True)
        declined = pool.submit(reform, str(left), ["all-live"], key=key, confirm=lambda text: False)
    assert "reform 1: the run goes on after entry" in dry_run.result()
    assert "2 of 3 electors will be treated" in dry_run.result()
    with pytest.raises(ConfigError, match="matches 0 machines"):
        unknown.result()
    assert declined.result() == "nothing is reformed"
    request.getfixturevalue("short_survey")  # by now the lost electors' offers have expired
    assert "reformed" in reform(str(left), ["all-live"], key=key, confirm=lambda text: True)
    run.wait(lambda: run.commits() > before + 2, "commits in the new branch")
    run.start_founder()
    run.wait(lambda: run.status_of(run.root / "founder").get("lineage") == 1, "the founder, back in the new branch")
    end = run.finish()
    run.standbys.pop(1)
    run.end()
    run.check()
    for folder in run.folders():
        entries = run.entries_of(folder)
        assert [entry.lineage for entry in entries if isinstance(entry, Reform)] == [1]
        assert sum(isinstance(entry, Commit) for entry in entries) >= end
        assert replay(folder / "tape.jsonl").divergence is None
