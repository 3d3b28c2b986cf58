"""Five real processes whose syncer dies, pauses or is partitioned keep one chain and lose no durable commit.

Partitions are tested on the emulated internet, which needs root. Tests without a partition run on loopback. The
simulator's scenarios count the elections.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from benchmarks.support.internet import Internet, Site, why_no_internet
from geo_diloco.protocol.messages import Commit
from tests.support.net.cut_run import HOSTS, REACHABLE, CutRun
from tests.support.net.networks import Network
from tests.support.peers import signal_group

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900), pytest.mark.slow]

LEARNER_1, LEARNER_2 = HOSTS[len(REACHABLE) :]


@pytest.fixture
def run(tmp_path: Path) -> Iterator[CutRun]:
    made = CutRun(tmp_path)
    yield made
    made.close()


@pytest.fixture
def network() -> Iterator[Network]:
    if reason := why_no_internet():
        pytest.skip(reason)
    with Internet(*(Site() for _ in HOSTS)) as internet:
        yield internet


@pytest.fixture
def cut_run(tmp_path: Path, network: Network) -> Iterator[CutRun]:
    made = CutRun(tmp_path, network)
    yield made
    made.close()


def check_succession(run: CutRun, first: Commit, living: Sequence[str] = REACHABLE) -> None:
    """End the run, check its consistency, and check that no commit of an earlier term follows the successor's first."""
    commits = run.end_and_check(living)
    assert first in commits and commits[0].header.term < first.header.term
    assert all(each.header.term >= first.header.term for each in commits[commits.index(first) :])


def test_a_paused_syncer_commits_nothing_after_it_resumes(run: CutRun) -> None:
    run.begin()
    old, _, term = run.roles()
    signal_group(run.process_of(run.root / old), signal.SIGSTOP)
    first = run.wait_successor(run.root / old, term)
    signal_group(run.process_of(run.root / old), signal.SIGCONT)
    run.wait(lambda: run.role_of(old) == "follower", "the paused syncer to be a peer")
    run.wait_caught_up()
    check_succession(run, first)


def test_a_syncer_cut_off_with_a_minority_is_replaced_and_follows_when_it_is_back(cut_run: CutRun) -> None:
    cut_run.begin()
    old, others, term = cut_run.roles()
    cut_run.cut([old, LEARNER_1], [*others, LEARNER_2])
    first = cut_run.wait_successor(cut_run.root / old, term)
    steps = cut_run.steps_of(LEARNER_1)
    cut_run.wait(lambda: cut_run.steps_of(LEARNER_1) > steps + 8, "the learner that was cut off to train on")
    chain = cut_run.entries_of(cut_run.wait_syncer()[0])
    inherited = sum(isinstance(each, Commit) for each in chain[: first.header.seq])
    assert cut_run.commits_at(old) <= inherited, "no commit is durable on the minority's side"
    cut_run.heal()
    cut_run.wait(lambda: cut_run.role_of(old) == "follower", "the old syncer to be a peer")
    cut_run.wait_caught_up()
    cut_run.wait_merged(LEARNER_1)
    check_succession(cut_run, first)
