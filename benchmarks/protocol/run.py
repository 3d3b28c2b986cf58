"""Run a plan: check safety during faults, liveness after them, and agreement at the end."""

from __future__ import annotations

import traceback
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import pairwise

from benchmarks.protocol.byzantine import HostilePeers
from benchmarks.protocol.chain_checkers import (
    AuthorityChecker,
    BranchChecker,
    DurableChecker,
    ElectionChecker,
    LeaseChecker,
    StallChecker,
)
from benchmarks.protocol.checkers import (
    CommitChecker,
    ContributionWatch,
    PruneChecker,
    RulesChecker,
    StateChecker,
    TokenChecker,
    WorkChecker,
    fresh_in,
)
from geo_diloco.common.wording import with_text
from geo_diloco.protocol.effects import TokensMerged
from geo_diloco.protocol.messages import Commit
from geo_diloco.sim.protocol.plans import Plan
from geo_diloco.sim.protocol.process import Process
from geo_diloco.sim.protocol.training import tokens_in_step
from geo_diloco.sim.protocol.world import World

LIVENESS_MS = 25_000
"""Time limit for every learner to adopt a new version of each fragment, counted from three leases after the faults end.
"""
LIVENESS_LEASES = 4
"""One for the old promises, two for a winner whose voter has joined a rival's term, and one for a roster change."""
LIVENESS_WRITES = 16
"""The votes, entries and updates that are written one after another before a learner adopts a version."""
DRAIN_MS = 20_000
"""Time after the run's end in which every peer must learn of it."""
LOG_LINES_SHOWN = 60


class Violation(AssertionError):
    """A broken invariant, with the seed and the last lines of the event log."""

    def __init__(self, world: World, what: str) -> None:
        self.what = what
        event_log = "\n".join(list(world.event_log)[-LOG_LINES_SHOWN:])
        super().__init__(f"{event_log}\nseed {world.plan.seed} at {world.clock.now} ms: {what}")


@dataclass(frozen=True)
class Outcome:
    """Statistics of a run that passed every checker."""

    effects_digest: str
    num_events: int
    num_commits: int
    num_elections: int
    num_amendments: int
    num_branches: int
    participants: tuple[int, ...] = field(default=())
    ended_at_ms: int = 0
    simulated_ms: int = 0
    gap_ms: int = 0
    """Longest time without a durable commit, from the first fault on (or from the first commit)."""
    num_pruned: int = 0
    """Updates pruned, summed over all disks."""
    fresh: tuple[int, ...] = ()
    """For each commit, the number of participants whose work was based on the previous version."""
    round_ms: float = 0.0
    """Mean time between the commits of a fragment."""
    admitted: Mapping[int, float] = field(default_factory=dict)
    """For each host, its merged contributions as a fraction of those that were merged or refused."""
    electors: tuple[int, ...] = ()
    """The hosts on the last roster."""


class Run:
    """A world with all checkers attached."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.world = World(plan)
        self.elections = ElectionChecker()
        self.chain = DurableChecker(self.world)
        self.commits = CommitChecker(self.world)
        self.work = WorkChecker(self.world)
        self.states = StateChecker(self.world)
        self.tokens = TokenChecker(self.world)
        self.rules = RulesChecker(self.world)
        self.pruning = PruneChecker(self.world, self.elections.invariants.is_durable)
        self.contributions = ContributionWatch(self.world)
        self.world.watches = (
            self.elections,
            self.chain,
            self.commits,
            self.work,
            self.states,
            self.tokens,
            self.pruning,
            LeaseChecker(self.world),
            BranchChecker(self.world),
            self.rules,
            self.contributions,
        )
        if plan.has_hostile_peers:
            self.world.watches += (AuthorityChecker(self.world), StallChecker(self.world), HostilePeers(self.world))

    @property
    def learners(self) -> list[Process]:
        """The running learners."""
        return [each for each in self.world.processes() if each.learner_handler is not None]

    def go(self, until_ms: int = 600_000) -> Outcome:
        """Run the plan to its end, or raise `Violation` if an invariant breaks."""
        try:
            return self._go(until_ms)
        except AssertionError as error:
            raise Violation(self.world, str(error) or _assertion_location(error)) from error

    def _go(self, until_ms: int) -> Outcome:
        clock = self.world.clock
        self.world.begin()
        clock.run(self.plan.faults_until_ms)
        if self.plan.faults_until_ms:
            self.world.heal()
            if not self.is_finished():
                self._expect_liveness()
        clock.run(until_ms, self.is_finished)
        assert self.is_finished(), f"the run never ended: {self._describe_peers()}"
        ended_at = clock.now
        clock.run(ended_at + DRAIN_MS)
        if not self._all_caught_up():  # a syncer without learners may have just handed over
            clock.run(clock.now + LIVENESS_MS, self._all_caught_up)
        self._check_final_state()
        return Outcome(
            effects_digest=self.world.effects_digest(),
            num_events=self.world.num_events,
            num_commits=len(self.commits.participations),
            num_elections=len(self.elections.invariants.opens),
            num_amendments=self.rules.num_amendments,
            num_branches=self.chain.num_branches,
            participants=tuple(self.commits.participations),
            ended_at_ms=ended_at,
            simulated_ms=clock.now,
            gap_ms=self._gap_ms(),
            num_pruned=self.pruning.num_pruned,
            fresh=tuple(fresh_in(each) for each in self._commits()),
            round_ms=self._round_ms(),
            admitted=self.contributions.admitted(self._commits()),
            electors=self._electors(),
        )

    def _electors(self) -> tuple[int, ...]:
        syncer = self.world.syncer()
        assert syncer is not None
        return tuple(sorted(self.world.by_peer[each.peer].index for each in syncer.core.election.roster))

    def _commits(self) -> list[Commit]:
        return [each.entry for each in self.chain.chain if isinstance(each.entry, Commit)]

    def _round_ms(self) -> float:
        times, num_fragments = self.commits.times, len(self.plan.num_elements)
        return (times[-1] - times[0]) * num_fragments / (len(times) - 1) if len(times) > 1 else 0.0

    def _gap_ms(self) -> int:
        times = self.commits.times
        begin = min((fault.at_ms for fault in self.plan.faults), default=0)
        return max((after - before for before, after in pairwise(times) if after > begin), default=0)

    def is_finished(self) -> bool:
        if not self.world.is_run_finished:
            return False
        return any(each.saw_run_finish and each.core.serves for each in self.world.candidate_processes())

    def _all_caught_up(self) -> bool:
        """Return whether there is a syncer and every peer that is not frozen has applied the run to its end."""
        head = self.chain.chain[-1].digest
        return self.world.syncer() is not None and all(
            each.is_frozen or (each.core.ledger.head_digest == head and each.saw_run_finish)
            for each in self.world.processes()
        )

    def _expect_liveness(self) -> None:
        """Check invariant 8: after the faults, every learner adopts a new version of each fragment in bounded time.

        The time limit restarts after each manual intervention, that is, a reform or the replacement of a disk.
        """
        clock = self.world.clock
        wait_ms = LIVENESS_MS + LIVENESS_LEASES * int(self.plan.election.lease_seconds * 1000)
        wait_ms += LIVENESS_WRITES * self.plan.times.disk[1]
        interventions, before = self.world.num_interventions, self._versions()

        def is_live() -> bool:
            return self._all_adopted_since(before) or self.is_finished()

        def is_over() -> bool:
            return is_live() or self.world.num_interventions != interventions

        for _ in range(2 * len(self.world.hosts)):
            clock.run(clock.now + wait_ms, is_over)
            if self.world.num_interventions == interventions:
                break
            interventions, before = self.world.num_interventions, self._versions()
        assert is_live(), f"not live: {self._describe_peers()}"

    def _versions(self) -> list[int]:
        """Return each fragment's newest durable version."""
        versions = [0] * len(self.plan.num_elements)
        for signed in self.chain.chain:
            if isinstance(signed.entry, Commit):
                versions[signed.entry.fragment] = signed.entry.version
        return versions

    def _all_adopted_since(self, before: list[int]) -> bool:
        adopted = (
            each.learner_handler.training.adopted_versions for each in self.learners if each.learner_handler is not None
        )
        return all(versions.get(p, -1) > before[p] for versions in adopted for p in range(len(before)))

    def _check_final_state(self) -> None:
        chain = self.chain.chain
        assert not self.world.bad_blobs & {
            each.contribution.digest
            for signed in chain
            if isinstance(signed.entry, Commit)
            for each in signed.entry.participants
        }
        syncer = self.world.syncer()
        assert syncer is not None
        theta = [state.theta for state in syncer.chain_handler.outer]
        for process in self.world.processes():
            name = f"host {process.host.index}"
            if process.is_frozen:
                continue
            assert process.core.election.record.lineage == self.world.lineage, f"I10: {name} is on another branch"
            assert process.saw_run_finish, f"{name} never learned of the end: {self._describe_peers()}"
            assert process.core.ledger.head_digest == chain[-1].digest, (
                f"{name} is behind, at {process.core.ledger.seq}"
            )
            assert [state.theta for state in process.chain_handler.outer] == theta, f"{name} has a different Theta"
            assert process.core.ledger.tokens == syncer.core.ledger.tokens
            assert process.core.ledger.num_commits == len(self.commits.participations)
        on_chain: defaultdict[tuple[str, int], int] = defaultdict(int)
        """Tokens merged, by learner and fragment."""
        for signed in chain:
            if isinstance(signed.entry, Commit):
                for each in signed.entry.participants:
                    on_chain[each.peer, signed.entry.fragment] += each.tokens_unmerged
        for learner in self.learners:
            if not learner.is_frozen:
                self._check_learner(learner, on_chain)

    def _check_learner(self, learner: Process, on_chain: Mapping[tuple[str, int], int]) -> None:
        """Check that a learner's merged tokens match the chain, and that no work is duplicated or silently lost."""
        history = self.tokens.histories[learner.peer]
        assert learner.learner_handler is not None
        training = learner.learner_handler.training
        tokens = learner.core.status(learner.local_time()).tokens
        for p, now in enumerate(tokens):
            may_lack = history.was_lost_unsaved or history.disk_replaced
            # A base does not say how many tokens were merged after a crashed learner's last checkpoint.
            may_lack |= self.plan.compacts and learner.host.starts > 1
            merged, expected = history.sums[TokensMerged, p], on_chain.get((learner.peer, p), 0)
            assert merged == expected or (may_lack and merged < expected), (
                f"{merged} tokens reported as merged, {expected} on the chain"
            )
            carried = training.replica.carried[p]
            for key, share in carried.items():
                assert -1e-9 <= share <= 1 + 1e-9, (key, share)
                assert self.work.merged[p][key] + share <= 1 + 1e-9, f"{key} is carried and merged"
            if self.plan.odds.shrink == 0 and self.plan.sync.kappa == 1:
                unmerged = now.in_flight + now.carried
                exact = sum(tokens_in_step(key.step) * share for key, share in carried.items())
                assert abs(unmerged - exact) < 1e-6, (
                    f"fragment {p}: {unmerged} tokens on account, {exact} in the replica"
                )

    def _describe_peers(self) -> str:
        lines = []
        for process in self.world.processes():
            status = with_text(process.core.status(process.local_time()))
            election = status.election
            assert election is not None
            outer = [each.version for each in process.chain_handler.outer]
            syncer, learner = process.syncer_peer, process.learner_handler
            lines.append(
                f"  {process.host.index} {status.role}{' frozen' if process.is_frozen else ''} seq {status.seq} "
                f"versions {status.versions} outer {outer} term {election.term} head {tuple(election.head.rank)} "
                f"best {tuple(process.core.election.best.rank)} candidacy: {election.candidacy}; "
                f"vote: {election.vote}; append: {election.append}; {election.roster_plan}; "
                f"waiting {[each.reason for each in status.waiting]}; syncer {syncer and syncer[:6]}; "
                f"step {learner and learner.training.step}"
            )
        return "\n" + "\n".join(lines)


def _assertion_location(error: AssertionError) -> str:
    """Describe the location of an assertion that has no message."""
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return f"assertion in {frame.name}, {frame.filename.rpartition('/')[2]}:{frame.lineno}: {frame.line}"
