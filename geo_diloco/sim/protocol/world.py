"""Connect the hosts, network, faults and checkers of a simulated run.

A plan determines its run: all randomness comes from the event queue's generator, and iteration order is fixed.
"""

from __future__ import annotations

import hashlib
from collections import deque

from geo_diloco.common.wording import text_of
from geo_diloco.manifest import BranchId, Digest, RunRules, Seq, Term, Version
from geo_diloco.protocol.effects import Effect, Note, Send
from geo_diloco.protocol.events import Event, Received, SnapshotLoaded
from geo_diloco.protocol.messages import FragmentHead, Reform
from geo_diloco.protocol.peer import PeerMachine
from geo_diloco.protocol.reasons import Why
from geo_diloco.sim.clock import EventQueue
from geo_diloco.sim.protocol.disk import LAYOUT, Disk, SignedEntry, fake_digest, fake_peer
from geo_diloco.sim.protocol.faults import FaultInjector, reform_if_stuck
from geo_diloco.sim.protocol.network import Network
from geo_diloco.sim.protocol.plans import HostPlan, Plan
from geo_diloco.sim.protocol.process import Host, Process
from geo_diloco.sim.protocol.work import Work

LOG_LINES = 400
OWNER_REACTION_MS = (4_000, 8_000)
EVENTS_PER_CHECK = 8
"""A core's internal invariants are checked once in this many events."""
MANY_HOSTS = 16
"""A run with many hosts checks a core's internal invariants only once in `hosts // MANY_HOSTS` events.

Each check visits every member of the run, so frequent checks would be slow.
"""

ALARMS = frozenset(each.name for each in (Why.WRONG_SYNCER, Why.DURABLE_ENTRY_INVALID, Why.CHAIN_INVALID))
"""Reason codes of the core's `Note` effects that must never occur unless some peer is dishonest."""


class Watch:
    """Base class of observers and checkers. Any hook may raise AssertionError."""

    def handled(self, process: Process, event: Event, effects: list[Effect]) -> None:
        """Called after a core has handled an event."""

    def sealed(self, process: Process, signed: SignedEntry) -> None:
        """Called when a syncer has written a new entry to its disk."""

    def reformed(self, signed: SignedEntry) -> None:
        """Called when the owner has signed a reform."""

    def durable(self, process: Process, signed: SignedEntry) -> None:
        """Called when the first peer applies a durable entry."""

    def state(self, process: Process, fragment: int, version: int, digest: Digest) -> None:
        """Called when a process reaches a version of a fragment, with the digest of its weights."""

    def saved(self, process: Process, save: int) -> None:
        """Called when a learner's checkpoint is on disk."""

    def ended(self, process: Process) -> None:
        """Called when a process crashes or leaves."""

    def disk_replaced(self, host: Host) -> None:
        """Called when a host restarts with an empty disk, because it could not follow a reform."""

    def abandoned(self, chain: list[SignedEntry]) -> None:
        """Called when a reform abandons durable entries. `chain` holds those that remain."""


class World:
    """Owns the hosts and shared state of a run, and passes its events to the checkers."""

    def __init__(self, plan: Plan, core: type[PeerMachine] = PeerMachine) -> None:
        self.plan = plan
        self.core = core
        """The state machine class that every process runs."""
        self.clock = EventQueue(plan.seed)
        self.hosts = [self._host(index, each) for index, each in enumerate(plan.hosts)]
        self.candidates = [host for host in self.hosts if host.plan.serves]
        """The hosts that accept connections and may become the syncer."""
        self.by_peer = {host.peer: host for host in self.hosts}
        self.network: Network = Network(self, self.hosts, lambda peer: self.by_peer[peer].process)
        self.rules = RunRules(
            sync=plan.sync,
            outer=plan.outer,
            stop=plan.stop,
            evaluation=plan.evaluation,
            num_shares=4,
            tokens_per_step=plan.tokens_per_step,
            founder=self.hosts[0].peer,
            election=plan.election,
            adaptive=plan.adaptive,
        )
        self.watches: tuple[Watch, ...] = ()
        self.work_by_blob: dict[Digest, Work] = {}
        """The work in each contribution, by blob digest."""
        self.bad_blobs: set[Digest] = set()
        self.entries: dict[Digest, SignedEntry] = {}
        """Every entry that was ever sealed, by digest."""
        self.lineages: dict[Digest, int] = {}
        """Cache of `chain_checkers.lineage_at`."""
        self.lineage = 0
        """The number of the newest durable reform."""
        self.newest_reform = 0
        """The highest reform number that the owner has signed."""
        self.event_log: deque[str] = deque(maxlen=LOG_LINES)
        self.num_events = 0
        self.events_per_check = max(EVENTS_PER_CHECK, len(self.hosts) // MANY_HOSTS)
        self.num_interventions = 0
        """How often a person has intervened, by signing a reform or replacing a disk."""
        self.is_run_finished = False
        """Whether any process has learned that the run is over."""
        self._effects = hashlib.sha256()
        self.gone: set[int] = set()
        """Indices of the hosts that never restart."""
        self._faults = FaultInjector(self)

    def _host(self, index: int, plan: HostPlan) -> Host:
        offset = self.clock.random.randrange(1, 10_000_000)
        return Host(index, plan, fake_peer(f"host {index}"), offset, Disk(enrolment=f"disk {index}"))

    def theta_0(self) -> SnapshotLoaded:
        """Return the founder's initial state, before any entry."""
        heads = tuple(
            FragmentHead(
                version=Version(0),
                base=Digest(""),
                state_digest=fake_digest("theta_0", p),
                momentum_digest=fake_digest("momentum_0", p),
            )
            for p in range(len(self.plan.num_elements))
        )
        return SnapshotLoaded(
            branch=BranchId(""),
            term=Term(0),
            seq=Seq(-1),
            head_digest=Digest(""),
            heads=heads,
            num_elements=self.plan.num_elements,
            layout_digest=LAYOUT,
            tokens_per_fragment=(0,) * len(heads),
            progress=0.0,
            roster=(),
            roster_seq=Seq(-1),
            opened=None,
            whole_chain=True,
        )

    # -- processes ------------------------------------------------------------------------------------------------

    def processes(self) -> list[Process]:
        return [host.process for host in self.hosts if host.process is not None]

    def candidate_processes(self) -> list[Process]:
        """Return the running processes that may become the syncer."""
        return [host.process for host in self.candidates if host.process is not None]

    def syncer(self) -> Process | None:
        """Return the serving process with the highest term, if any."""
        serving = [each for each in self.candidate_processes() if each.core.serves]
        return max(serving, key=lambda each: each.core.election.record.term, default=None)

    # -- faults ---------------------------------------------------------------------------------------------------

    @property
    def faults_on(self) -> bool:
        return self.clock.now < self.plan.faults_until_ms

    def fault_occurs(self, odds: float) -> bool:
        """Return True with the given probability while faults are on, and False afterwards."""
        return odds > 0 and self.faults_on and self.clock.random.random() < odds

    def begin(self) -> None:
        """Start all hosts except those that join later, and schedule the plan's faults."""
        late = {fault.host for fault in self.plan.faults if fault.kind == "join"}
        for host in self.hosts:
            if host.index not in late:
                self.start(host)
        self._faults.schedule()

    def start(self, host: Host) -> None:
        if host.process is None and host.index not in self.gone:
            host.process = Process(self, host)
            host.process.start()

    def replace_disk(self, host: Host) -> None:
        """Restart a host with an empty disk, as its operator must when it cannot follow a reform."""
        if host.process is not None:
            host.process.crash()
        host.disk = Disk(enrolment=f"disk {host.index}, {host.starts}")
        self.num_interventions += 1
        for watch in self.watches:
            watch.disk_replaced(host)
        self.start(host)
        self.clock.after(self.clock.between(OWNER_REACTION_MS), lambda: reform_if_stuck(self))

    def heal(self) -> None:
        """End all faults: restore the links, and thaw or restart every host that is not permanently lost."""
        self.network.heal()
        for host in self.hosts:
            host.slow_disk_until = 0
            if host.process is not None and host.process.is_frozen and host.index not in self.gone:
                host.process.thaw()
            self.start(host)

    # -- observers ------------------------------------------------------------------------------------------------

    def handled(self, process: Process, event: Event, effects: list[Effect]) -> None:
        if self.num_events % self.events_per_check == 0:
            process.core.check_invariants()
        self.num_events += 1
        if effects and self.plan.hashes_effects:
            self._effects.update(f"{self.clock.now} {process.host.index} {effects!r}\n".encode())
        for effect in effects:
            if isinstance(effect, Note):
                text = text_of(effect.reason)
                self.event_log.append(f"{self.clock.now:>7} {process.host.index}: {effect.topic}: {text}")
                is_from_hostile_peer = isinstance(event, Received) and event.sender not in self.by_peer
                assert effect.reason.code not in ALARMS or is_from_hostile_peer, (
                    f"ALARM among honest peers: {effect.reason}"
                )
        for watch in self.watches:
            watch.handled(process, event, effects)
        for effect in effects:
            if isinstance(effect, Send):
                self._faults.trigger(process.host, effect.message.kind)

    def sealed(self, process: Process, signed: SignedEntry) -> None:
        header = signed.entry.header
        self.event_log.append(
            f"{self.clock.now:>7} {process.host.index}: seals {signed.entry.kind} {header.seq} of term {header.term}"
        )
        self.entries[signed.digest] = signed
        for watch in self.watches:
            watch.sealed(process, signed)
        self._faults.trigger(process.host, signed.entry.kind)

    def reformed(self, signed: SignedEntry) -> None:
        """Record a reform that the owner has signed."""
        assert isinstance(signed.entry, Reform)
        self.num_interventions += 1
        self.newest_reform = max(self.newest_reform, signed.entry.lineage)
        header = signed.entry.header
        self.event_log.append(f"{self.clock.now:>7} the owner reforms after {header.seq - 1}: {signed.entry}")
        self.entries[signed.digest] = signed
        for watch in self.watches:
            watch.reformed(signed)

    def abandoned(self, chain: list[SignedEntry]) -> None:
        self.event_log.append(f"{self.clock.now:>7} a reform abandons the entries after {len(chain) - 1}")
        for watch in self.watches:
            watch.abandoned(chain)

    def durable(self, process: Process, signed: SignedEntry) -> None:
        if isinstance(signed.entry, Reform):
            self.lineage = signed.entry.lineage
        for watch in self.watches:
            watch.durable(process, signed)

    def state(self, process: Process, fragment: int, version: int, digest: Digest) -> None:
        for watch in self.watches:
            watch.state(process, fragment, version, digest)

    def saved(self, process: Process, save: int) -> None:
        for watch in self.watches:
            watch.saved(process, save)

    def ended(self, process: Process) -> None:
        for watch in self.watches:
            watch.ended(process)

    def effects_digest(self) -> str:
        """Return a digest of all effects so far, including their order and times, or "" if they are not hashed."""
        return self._effects.hexdigest() if self.plan.hashes_effects else ""
