"""Check the contents of the durable chain: commits, rules, work, outer state, pruning and token accounting.

Checkers share no logic with the core and raise AssertionError at the event that breaks an invariant. Invariants with
plain numbers are listed in docs/design/protocol.md, those with an I in docs/design/election.md.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from benchmarks.protocol.chain_checkers import lineage_at
from geo_diloco.manifest import Digest, FragmentId
from geo_diloco.protocol.effects import Effect, PersistAccounts, Prune, TokensDropped, TokensMerged
from geo_diloco.protocol.events import Event, Received, Resumed
from geo_diloco.protocol.messages import Amendment, Commit, ContributionId, Decision, Found
from geo_diloco.protocol.reasons import Why, code_of
from geo_diloco.sim.protocol.disk import SignedEntry
from geo_diloco.sim.protocol.process import Host, Process
from geo_diloco.sim.protocol.work import TOLERANCE, StepKey
from geo_diloco.sim.protocol.world import Watch, World

LATE_WORK = frozenset(each.name for each in (Why.ONLY_LATE_WORK, Why.ONLY_LATE_WORK_GAVE_UP, Why.HANDED_IN_LATE))
"""The reasons for which a round may close without a quorum of fresh contributions."""


class ContributionWatch(Watch):
    """Counts merged and refused contributions, so that a scenario can check them against its expected values."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._refused: dict[str, set[ContributionId]] = defaultdict(set)

    def handled(self, process: Process, event: Event, effects: list[Effect]) -> None:
        if isinstance(event, Received) and isinstance(event.message, Decision) and event.message.verdict == "refused":
            self._refused[process.peer].add(event.message.id)

    def admitted(self, commits: Sequence[Commit]) -> Mapping[int, float]:
        """Return, for each host, its merged contributions as a fraction of those that were merged or refused."""
        merged: dict[str, int] = defaultdict(int)
        for commit in commits:
            for each in commit.participants:
                merged[each.peer] += 1
        found = {}
        for host in self._world.hosts:
            decided = merged[host.peer] + len(self._refused[host.peer])
            if decided:
                found[host.index] = merged[host.peer] / decided
        return found


def fresh_in(commit: Commit) -> int:
    """Return the number of participants whose work was based on the previous version."""
    return sum(each.base_version == commit.version - 1 for each in commit.participants)


class DurableEntryChecker(Watch, ABC):
    """Base class of checkers whose state derives from the durable chain.

    The state is rebuilt when a reform abandons durable entries.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._reset()

    @abstractmethod
    def _reset(self) -> None: ...

    @abstractmethod
    def _add(self, signed: SignedEntry) -> None: ...

    def durable(self, process: Process, signed: SignedEntry) -> None:
        self._add(signed)

    def abandoned(self, chain: list[SignedEntry]) -> None:
        self._reset()
        for signed in chain:
            self._add(signed)


class CommitChecker(DurableEntryChecker):
    """Checks invariants 4 and 5 on the fields of each commit.

    A learner's merged step ranges never overlap. A commit has K fresh participants, unless its round closed with only
    late work. A commit follows rules that were in force at some time since the fragment's previous commit. The run's
    progress never decreases.
    """

    def _reset(self) -> None:
        world = self._world
        self.participations: list[int] = []
        self.times: list[int] = []
        """When each commit became durable."""
        first = {"quorum": world.plan.sync.quorum, "eta": world.rules.outer.eta, "mu": world.rules.outer.mu}
        self._rules: list[list[dict[str, float]]] = [[first] for _ in world.plan.num_elements]
        """For each fragment, the rules in force since its last commit, oldest first."""
        self._progress = 0.0
        self._bases: dict[tuple[int, int], Digest] = {}
        self._merged_until: dict[tuple[str, int], int] = defaultdict(int)
        self._mu_max: dict[int, float] = {}
        """For each fragment, the highest momentum that its next commit may use."""

    def abandoned(self, chain: list[SignedEntry]) -> None:
        times = self.times
        super().abandoned(chain)
        self.times = times[: len(self.times)]

    def _add(self, signed: SignedEntry) -> None:
        entry = signed.entry
        if isinstance(entry, Found):
            self._bases = {(p, 0): signed.digest for p in range(len(entry.num_elements))}
        if isinstance(entry, Amendment):
            for rules in self._rules:
                rules.append(
                    rules[-1] | {name: entry.changes.given().get(name, old) for name, old in rules[-1].items()}
                )
        if isinstance(entry, Commit):
            self._check(entry)
            del self._rules[entry.fragment][:-1]
            self._bases[entry.fragment, entry.version] = signed.digest
            self.participations.append(len(entry.participants))
            self.times.append(self._world.clock.now)

    def _check(self, entry: Commit) -> None:
        fragment, participants = entry.fragment, entry.participants
        peers = [each.peer for each in participants]
        assert peers == sorted(set(peers)), "participants are not sorted or not distinct"
        portion = sum(each.weight for each in participants)
        assert 0 < portion < 1 + 1e-9, f"weights sum to {portion}"
        assert entry.left_out or abs(portion - 1) < 1e-9, f"weights sum to {portion}, but no learner was left out"
        for each in participants:
            assert self._bases[fragment, each.base_version] == each.base, "base and version disagree"
            assert entry.version - 1 - each.base_version <= self._world.plan.sync.staleness_max, (
                "a contribution is too old"
            )
            until = self._merged_until[each.peer, fragment]
            assert until <= each.first_step < each.last_step, f"I11: steps up to {until} were merged, {each}"
            self._merged_until[each.peer, fragment] = each.last_step
        assert (fragment, entry.version) not in self._bases, f"I2: version {entry.version} was committed before"
        current = self._bases[fragment, entry.version - 1]
        fresh = sum(each.base == current for each in participants)
        only_late = code_of(entry.close_reason) in LATE_WORK and fresh < len(participants)
        allowed = self._mu_max.get(fragment, 1.0)
        is_closing = code_of(entry.close_reason) in (Why.CLOSING_ROUND.name, Why.HANDED_IN_LATE.name)
        rules = self._rules[fragment]
        if not (is_closing and (entry.eta, entry.mu) == (1.0, 0.0)):  # the learners' mean, without an outer step
            rules = [each for each in rules if each["eta"] == entry.eta and min(each["mu"], allowed) == entry.mu]
        assert rules, f"eta {entry.eta}, mu {entry.mu}, but the rules are {self._rules[fragment]}, mu up to {allowed}"
        if gain_max := self._world.rules.outer.gain_max:
            rho = entry.rho or 0.0
            gain_limit = (1 - 1 / gain_max) / rho if rho > 0 else 1.0
            self._mu_max[fragment] = min(entry.mu + 0.05, gain_limit)
        quorum = min(each["quorum"] for each in rules)
        assert len(participants) >= quorum, f"{len(participants)} participants are below the quorum"
        assert fresh >= quorum or only_late, f"{fresh} of {quorum} fresh participants: {entry.close_reason}"
        assert entry.progress >= self._progress - 1e-9, f"progress {entry.progress} after {self._progress}"
        self._progress = entry.progress
        assert entry.quorum_wait_ms >= 0 and entry.grace_ms >= 0, "a commit records a negative duration"


class RulesChecker(DurableEntryChecker):
    """Checks that amendments are numbered consecutively, and that peers at the same entry have the same rules in force,
    even if they started from a snapshot.
    """

    def _reset(self) -> None:
        self._seqs: list[int] = []
        self._in_force: list[dict[str, object]] = [{}]
        """For each amendment, the rules that differ from the plan's initial ones once that amendment is in force."""
        self._seen: dict[str, int] = {}
        """How many amendments each process had when it was last checked, by boot id."""

    @property
    def num_amendments(self) -> int:
        return len(self._seqs)

    def _add(self, signed: SignedEntry) -> None:
        entry = signed.entry
        if not isinstance(entry, Amendment):
            return
        assert entry.number == len(self._seqs) + 1, f"amendment {entry.number} after {len(self._seqs)}"
        assert entry.owner == self._world.hosts[0].peer, "an amendment is not the owner's"
        self._seqs.append(entry.header.seq)
        self._in_force.append(self._in_force[-1] | entry.changes.given())

    def handled(self, process: Process, event: Event, effects: list[Effect]) -> None:
        ledger = process.core.ledger
        if lineage_at(self._world, ledger.head_digest) < self._world.lineage:
            return
        number = bisect_right(self._seqs, ledger.seq)
        if self._seen.get(process.boot, 0) == number:
            return
        self._seen[process.boot] = number
        rules = process.core.status(process.local_time()).rules
        sections = (rules.stop, rules.outer, rules.sync, rules.cooldown, rules)
        for name, value in self._in_force[number].items():
            held = next(getattr(section, name) for section in sections if hasattr(section, name))
            assert held == value, f"host {process.host.index} uses {name} {held} instead of {value}"


class WorkChecker(DurableEntryChecker):
    """Checks invariant 4 on each delta's inner steps: none is merged twice, or lies outside the declared step range."""

    def _reset(self) -> None:
        self.merged: list[dict[StepKey, float]] = [defaultdict(float) for _ in self._world.plan.num_elements]

    def _add(self, signed: SignedEntry) -> None:
        entry = signed.entry
        if not isinstance(entry, Commit):
            return
        merged = self.merged[entry.fragment]
        for each in entry.participants:
            assert each.contribution.digest not in self._world.bad_blobs, "an invalid contribution was merged"
            for key, share in self._world.work_by_blob[each.contribution.digest].items():
                assert key.peer == each.peer, "a delta contains another learner's work"
                assert each.first_step < key.step <= each.last_step, f"{key.step} is not in {each}"
                merged[key] += share
                assert merged[key] <= 1 + TOLERANCE, f"step {key.step} of {key.peer[:8]} merged {merged[key]} times"


class StateChecker(DurableEntryChecker):
    """Checks invariant 6: each durable version of a fragment has the same digest on every peer."""

    def _reset(self) -> None:
        self._digests: dict[tuple[int, int], Digest] = {}

    def _add(self, signed: SignedEntry) -> None:
        entry = signed.entry
        if isinstance(entry, Found):
            self._digests = {(p, 0): digest for p, digest in enumerate(entry.state_digests)}
        if isinstance(entry, Commit):
            self._digests[entry.fragment, entry.version] = entry.state_digest

    def state(self, process: Process, fragment: int, version: int, digest: Digest) -> None:
        if process.core.ledger.lineage < self._world.lineage:
            return  # this process is still on an abandoned branch
        known = self._digests.get((fragment, version))
        assert known == digest, f"host {process.host.index}: fragment {fragment}, version {version} is not durable"


class PruneChecker(Watch):
    """Checks that a pruned update is durable, covered by a snapshot on that disk (I5, I6), and older than S_max.

    Durability is queried through `is_durable`, because `Watch.durable` reports only the newest branch. Peers commit and
    prune on an older branch until they learn of the reform.
    """

    def __init__(self, world: World, is_durable: Callable[[Digest], bool]) -> None:
        self._world = world
        self._is_durable = is_durable
        self._commits: dict[Digest, dict[Digest, Commit]] = defaultdict(dict)
        """The sealed commits, by update digest and then entry digest."""
        self.num_pruned = 0

    def sealed(self, process: Process, signed: SignedEntry) -> None:
        if isinstance(signed.entry, Commit):
            self._commits[signed.entry.update.digest][signed.digest] = signed.entry

    def handled(self, process: Process, event: Event, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Prune):
                self.num_pruned += len(effect.updates)
                self._check(process, effect)

    def _check(self, process: Process, effect: Prune) -> None:
        disk = process.host.disk
        held = disk.checkpoint.accounts.resume_at if process.learner_handler and disk.checkpoint else disk.snapshot
        assert held is not None, "updates are pruned without a snapshot"
        for update in effect.updates:
            commits = [each for digest, each in self._commits[update.digest].items() if self._is_durable(digest)]
            assert commits, f"host {process.host.index} prunes an update that is not durable"
            for commit in commits:
                assert commit.version <= held.heads[commit.fragment].version, (
                    f"host {process.host.index} prunes version {commit.version} of fragment {commit.fragment} too early"
                )
                known = process.core.ledger.heads[commit.fragment].version
                behind = known - commit.version
                assert behind > self._world.plan.sync.staleness_max, f"a pruned update is only {behind} versions old"


@dataclass
class TokenHistory:
    """The merged and dropped tokens that one learner has reported, across restarts."""

    reports: list[TokensMerged | TokensDropped] = field(default_factory=list)
    sums: dict[tuple[type, int], int] = field(default_factory=lambda: defaultdict(int))
    durable: int = 0
    """Number of `reports` that the last checkpoint covers. A process that resumes from it makes the later ones again.
    """
    reports_at_save: dict[int, int] = field(default_factory=dict)
    trained_before: int = 0
    started_with: int = 0
    process: Process | None = None
    has_checkpoint: bool = False
    was_lost_unsaved: bool = False
    awaits_resumed: bool = False
    disk_replaced: bool = False

    def add(self, report: TokensMerged | TokensDropped) -> None:
        self.reports.append(report)
        self.sums[type(report), report.fragment] += report.tokens

    def drop_unsaved(self) -> None:
        for report in self.reports[self.durable :]:
            self.sums[type(report), report.fragment] -= report.tokens
        del self.reports[self.durable :]
        self.reports_at_save.clear()


class TokenChecker(Watch):
    """Checks invariant 7 after each event: a learner's trained tokens are merged, in flight, carried or dropped."""

    def __init__(self, world: World) -> None:
        self._num_fragments = len(world.plan.num_elements)
        self.histories: dict[str, TokenHistory] = defaultdict(TokenHistory)

    def handled(self, process: Process, event: Event, effects: list[Effect]) -> None:
        if process.learner_handler is None:
            return
        history = self.histories[process.peer]
        if history.process is not process:
            history.process, history.started_with, history.awaits_resumed = process, 0, history.has_checkpoint
        for effect in effects:
            if isinstance(effect, TokensMerged | TokensDropped):
                history.add(effect)
            elif isinstance(effect, PersistAccounts):
                history.reports_at_save[effect.save] = len(history.reports)
        if isinstance(event, Resumed):
            history.started_with, history.durable, history.awaits_resumed = event.tokens, len(history.reports), False
        if not history.awaits_resumed:
            self._check(process, history)

    def saved(self, process: Process, save: int) -> None:
        history = self.histories[process.peer]
        history.durable, history.has_checkpoint = history.reports_at_save[save], True

    def ended(self, process: Process) -> None:
        """Discard the token reports that the ended process made after its last checkpoint.

        The next process makes those reports again, and its `Resumed` event gives the tokens lost in the crash. Without
        a checkpoint, all trained tokens count as dropped.
        """
        if process.learner_handler is None:
            return
        history = self.histories[process.peer]
        tokens = process.core.tokens()
        trained = tokens[0].trained - history.started_with if tokens and history.process is process else 0
        history.trained_before += trained
        history.drop_unsaved()
        if not history.has_checkpoint:
            for p in range(self._num_fragments):
                history.add(TokensDropped(FragmentId(p), trained, "crashed"))
            history.durable, history.was_lost_unsaved = len(history.reports), True

    def disk_replaced(self, host: Host) -> None:
        """Start a new token history for the learner, because its token counts were lost with the old disk."""
        self.histories[host.peer] = TokenHistory(disk_replaced=True)

    def _check(self, process: Process, history: TokenHistory) -> None:
        for p, now in enumerate(process.core.tokens()):
            trained = history.trained_before + now.trained - history.started_with
            merged, dropped = history.sums[TokensMerged, p], history.sums[TokensDropped, p]
            assert now.in_flight >= 0 and now.carried >= 0, f"{process.peer[:8]} fragment {p}: {now}"
            assert trained == merged + now.in_flight + now.carried + dropped, (
                f"{process.peer[:8]} fragment {p}: trained {trained}, merged {merged}, dropped {dropped}, {now}"
            )
