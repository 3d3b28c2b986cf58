"""Elections under faults in the protocol simulator, and whether the checkers catch the election mutants."""

from __future__ import annotations

import re
from statistics import median

import pytest

from benchmarks.protocol.run import Run
from geo_diloco.protocol.election.elector import CONFIRM_DEATH_MS
from geo_diloco.protocol.events import SyncerGone
from geo_diloco.sim.protocol.plans import FOUNDER, FaultKind, HostPlan, Odds
from tests.support.hash_seeds import printed_under_another_hash_seed
from tests.support.protocol.election_mutants import MUTANTS, Mutant, found_by
from tests.support.protocol.election_plans import THREE, VOTER, election_plan, fault, plan_of, storm_plan
from tests.support.protocol.plans import digest_of, simulate
from tests.support.tiers import weekly

Hosts = tuple[HostPlan, ...]
LEASE_MS = 15_000
CATCH_UP_MS = 14_000
"""Allowed after faults, beyond two leases: 10 s to fetch entries and 4 s for late ballots."""


@pytest.mark.slow
@pytest.mark.parametrize("first", [0, *weekly(*range(5, 100, 5))])
def test_storms_break_no_invariant_and_commits_resume_in_time(first: int) -> None:
    elections, sizes = 0, set()
    for seed in range(first, first + 5):
        run = Run(storm_plan(seed))
        elections += run.go().num_elections
        sizes |= {len(each.entry.roster) for each in run.chain.chain if each.entry.kind == "roster"}
        healed_at = run.plan.faults_until_ms
        deadline = healed_at + 2_000 * run.plan.election.lease_seconds + CATCH_UP_MS
        commits = sum(healed_at < at <= deadline for at in run.commits.times)
        # Up to one commit per fragment may have been sealed before the faults ended.
        assert commits > run.plan.sync.num_fragments, f"I9: seed {seed}"
    assert elections >= 10, "the plans must cause failovers"
    assert sizes >= {3, 5, 7}


def test_a_run_survives_data_loss_on_two_electors_without_a_snapshot() -> None:
    run = Run(plan_of(fault("lose blob", 12, host=1), fault("lose disk", 13, 1, 2), snapshot_every_ms=10**6))
    run.go()
    assert not run.world.hosts[1].disk.damaged


@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_broken_rule_is_caught(mutant: Mutant) -> None:
    """Any change to the core shifts timings, so other seeds are tried if the recorded one no longer works."""
    seed = next((each for each in (mutant.seed, *range(20)) if re.match(mutant.finds, found_by(mutant, each))), None)
    assert seed is not None, "find new seeds: python -m tests.support.protocol.election_mutants"
    if seed != mutant.seed:
        simulate(election_plan(mutant.plan, seed))


@pytest.mark.slow
@pytest.mark.parametrize(("name", "seed"), sorted({(each.plan, each.seed) for each in MUTANTS}))
def test_the_real_core_passes_the_runs_that_catch_mutants(name: str, seed: int) -> None:
    simulate(election_plan(name, seed))


@pytest.mark.slow
def test_a_silent_elector_is_replaced() -> None:
    run = Run(election_plan("silent elector", 0))
    run.go()
    assert {run.world.by_peer[each.peer].index for each in run.world.syncer().core.election.roster} == {0, 2, 3}


@pytest.mark.slow
def test_a_storm_does_not_depend_on_the_hash_seed() -> None:
    code = f"from {__name__} import digest_of, storm_plan; print(digest_of(storm_plan(3)))"
    digest = digest_of(storm_plan(3))
    assert printed_under_another_hash_seed(code) == digest and len(digest) == 64


for_seeds = pytest.mark.parametrize("num_seeds", [3, *weekly(10)])
"""Three seeds cover each number of voters."""


def gaps_after(kind: FaultKind, num_seeds: int) -> list[int]:
    """Return the longest simulated time between durable commits after a fault of the syncer, for each seed."""
    setup = {"lease_s": LEASE_MS / 1000, "until_s": 75, "delay_ms": (5, 150), "odds": Odds(ballot_lost=0.01)}
    plans = (
        plan_of(fault(kind, 30 + 0.3 * seed, 99), seed=seed, hosts=THREE + (VOTER,) * (seed % 3), **setup)
        for seed in range(num_seeds)
    )
    gaps = [simulate(plan).gap_ms for plan in plans]
    print(f"{kind}: median {median(gaps)} ms, longest {max(gaps)} ms")
    return gaps


@pytest.mark.slow
@for_seeds
def test_a_killed_syncer_is_replaced_without_waiting_for_its_lease(num_seeds: int) -> None:
    gaps = gaps_after("crash", num_seeds)
    assert median(gaps) <= 6_000 and max(gaps) < LEASE_MS


def test_a_syncer_frozen_for_ten_seconds_causes_no_election() -> None:
    assert simulate(plan_of(fault("freeze", 12, 10), lease_s=15)).num_elections == 1


def test_a_firewall_that_rejects_one_elector_causes_no_election() -> None:
    run = Run(plan_of(fault("cut apart", 12, 10, side=(1,)), lease_s=15))

    def refuse() -> None:
        elector = run.world.hosts[1].process
        syncer = elector.core.election.watched_syncer
        elector.handle(SyncerGone(syncer.peer, "another process"))
        assert elector.core.election.watched_syncer == syncer
        elector.handle(SyncerGone(syncer.peer, syncer.boot))
        is_bound.append(elector.core.election.watched_syncer is not None)

    is_bound: list[bool] = []
    for at_ms in (19_000, 19_000 + CONFIRM_DEATH_MS - 1, 21_990):
        run.world.clock.at(at_ms, refuse)
    assert run.go().num_elections == 1
    assert is_bound == [True, True, False]


@for_seeds
@pytest.mark.parametrize("hosts", [THREE, (FOUNDER, FOUNDER, VOTER)], ids=["standbys", "tie-breaker"])
def test_a_forwarder_that_is_down_for_two_seconds_causes_no_election(hosts: Hosts, num_seeds: int) -> None:
    """The syncer's ballots are lost meanwhile, so only the wait for a second refusal keeps it in office."""
    for seed in range(num_seeds):
        faults = fault("refuse", 10, 2), fault("mute", 10, 4)
        assert simulate(plan_of(*faults, seed=seed, hosts=hosts, lease_s=15, until_s=15)).num_elections == 1


@for_seeds
def test_electors_that_the_syncer_can_dial_keep_their_promise_through_a_longer_outage(num_seeds: int) -> None:
    for seed in range(num_seeds):
        plan = plan_of(fault("refuse", 10 + 0.3 * seed, 12), seed=seed, lease_s=15, until_s=26)
        assert simulate(plan).num_elections == 1


@pytest.mark.parametrize("seed", range(3))
def test_a_sole_elector_that_restarts_at_once_serves_again(seed: int) -> None:
    run = Run(plan_of(fault("crash", 12, 1), seed=seed, hosts=THREE[:2], lease_s=15, until_s=15))
    assert run.go().num_elections == 2 and run.world.syncer().host.index == 0


@pytest.mark.slow
@for_seeds
def test_commits_resume_after_the_lease_if_the_syncers_host_vanishes(num_seeds: int) -> None:
    gaps = gaps_after("vanish", num_seeds)
    assert LEASE_MS < median(gaps) < 2 * LEASE_MS and max(gaps) < 3 * LEASE_MS


@pytest.mark.slow
@for_seeds
def test_the_gap_between_commits_at_a_handover_is_short(num_seeds: int) -> None:
    assert max(gaps_after("hand over", num_seeds)) < 3_000
