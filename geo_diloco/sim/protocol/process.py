"""A simulated process: the production core, its clock and its effect handlers.

The handlers give the same ordering guarantees as the real ones. Disk writes finish in order. An entry is on disk before
`Sealed`, and a merge's result becomes visible only then. A vote record is on disk before `VotePersisted`. A snapshot
matches one ledger position, and updates are applied in the order requested.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Protocol

from geo_diloco.manifest import BootId, Digest, MonoMs, PeerId, RunRules, Seq, Term
from geo_diloco.protocol.access import AccessRole
from geo_diloco.protocol.ballots import PeerBoot
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.chain.tail import contained
from geo_diloco.protocol.effects import (
    CloseConnection,
    DialStandby,
    Effect,
    PersistVote,
    ReadyToLeave,
    RefusedForGood,
    RunFinished,
    SeekSyncer,
    Send,
    TokensDropped,
    TokensMerged,
)
from geo_diloco.protocol.election.elector import CONFIRM_DEATH_MS
from geo_diloco.protocol.events import (
    BaseLoaded,
    ChainLoaded,
    Connected,
    Disconnected,
    EntryArrived,
    Event,
    FoundRun,
    Resumed,
    Sighted,
    Sighting,
    SnapshotKept,
    SnapshotLoaded,
    StandbyDialled,
    StopRequested,
    SyncerGone,
    VotePersisted,
)
from geo_diloco.protocol.identity import HelloInfo, LocalPeer
from geo_diloco.protocol.peer import PeerMachine
from geo_diloco.sim.process import SerialResource, SimProcess
from geo_diloco.sim.protocol.context import HostState, SimContext
from geo_diloco.sim.protocol.disk import LAYOUT, RUN, Checkpoint, SignedEntry, fake_digest
from geo_diloco.sim.protocol.handlers import SimChainHandler, SimLearnerHandler, SimSyncerHandler
from geo_diloco.sim.protocol.network import Leg, Link, Network, NetworkProcess, SharedUplink

BACKLOG_MAX = 2_000
KEEP_ALIVE_MS = (4_000, 10_000)
"""Range of the time after which peers drop their connections to a frozen process."""
STRANDED_MS = 10_000
"""Time until a process that cannot follow a reform restarts with a new disk.

A real process in that state exits after a minute.
"""
QUEUED_MAX = 64
PROBES_MAX = 6
AFTER_REFUSAL_MS = CONFIRM_DEATH_MS + 50
"""The pause after a refused dial to the syncer. The margin covers a slow clock."""


@dataclass
class Host(HostState):
    """A simulated machine and the process that runs on it, if any."""

    process: Process | None = None


class WorldContext(SimContext, Protocol):
    """What a process needs from the run: its peers, the network and the checkers' hooks."""

    core: type[PeerMachine]
    rules: RunRules
    network: Network
    candidates: list[Host]
    by_peer: dict[PeerId, Host]
    entries: dict[Digest, SignedEntry]
    is_run_finished: bool

    def theta_0(self) -> SnapshotLoaded: ...
    def candidate_processes(self) -> list[Process]: ...
    def replace_disk(self, host: Host) -> None: ...
    def handled(self, process: Process, event: Event, effects: list[Effect]) -> None: ...
    def sealed(self, process: Process, signed: SignedEntry) -> None: ...
    def state(self, process: Process, fragment: int, version: int, digest: Digest) -> None: ...
    def saved(self, process: Process, save: int) -> None: ...
    def ended(self, process: Process) -> None: ...


class Process(SimProcess):
    """Feeds events to one core and dispatches its effects, until it crashes or leaves."""

    def __init__(self, world: WorldContext, host: Host) -> None:
        self.world, self.host = world, host
        self.disk = host.disk
        host.starts += 1
        self.peer = host.peer
        self.boot = BootId(fake_digest(host.peer, host.starts)[:16])
        self.role: AccessRole = "standby" if host.plan.serves or world.plan.seed % 2 == 0 else "learner"
        """The process's access role.

        Learners hold a learner invite if the plan's seed is odd, and the run's token (standby rights) if it is even.
        """
        self._frozen_at = 0
        self.is_leaving = False
        self.saw_run_finish = False
        self.accepts_links = False
        self.is_port_closed = False
        plan = host.plan
        core = world.core(
            peer=host.peer,
            boot=self.boot,
            role="learner" if plan.step_ms else "follower",
            rules=world.rules,
            run=RUN,
            layout_digest=LAYOUT,
            hello=HelloInfo(host=f"host {host.index}, start {host.starts}", address=host.address),
            seat=LocalPeer(
                may_serve=plan.serves,
                may_elect=plan.elects,
                record=host.disk.vote,
                fresh_enrolment=host.disk.enrolment,
                machine=f"host {host.index}",
                jitter=world.clock.random.randrange(2**32),
                updates_bytes_kept=world.plan.updates_bytes_kept,
                entries_kept=world.plan.entries_kept,
                uses_collectors=plan.serves and world.plan.uses_collectors,
                may_collect=plan.serves and world.plan.uses_collectors,
            ),
        )
        super().__init__(world.clock, core, backlog_max=BACKLOG_MAX)
        self.links: dict[PeerId, Link] = {}
        self.ingress: Leg = (SharedUplink(self.clock, 0), plan.ingress_ms)
        self.egress: Leg = (SharedUplink(self.clock, 0), plan.egress_ms)
        self.chain_handler: SimChainHandler = SimChainHandler(self)
        self.syncer_handler: SimSyncerHandler = SimSyncerHandler(self)
        self.learner_handler: SimLearnerHandler | None = SimLearnerHandler(self, plan.step_ms) if plan.step_ms else None
        self._writes, self._worker = SerialResource(self.clock), SerialResource(self.clock)
        self._queued: dict[PeerId, deque[Send]] = {}
        self.syncer_peer: PeerId | None = None
        """The peer that this process is connected to as its syncer, if any."""
        self._syncer_link: Link | None = None
        self._hint: PeerId | None = None
        self._seeking = False
        self._is_stranded = False
        self._is_probing = False

    def local_time(self) -> MonoMs:
        return self.host.local_time(self.clock.now)

    def global_time(self, local_time: MonoMs) -> int:
        return self.host.global_time(local_time)

    def retry_delay_ms(self) -> int:
        return self.clock.between((100, 800))

    # -- start and end --------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start from the checkpoint, snapshot or log on disk, or else found the run or join it."""
        disk, is_founder = self.disk, self.host.index == 0
        if disk.checkpoint is not None:
            self._resume(disk.checkpoint)
        elif disk.snapshot is not None:
            self._start_from(disk.snapshot)
        elif is_founder and not self.world.entries:
            self._found_run()
        elif is_founder and disk.log:
            self._start_from(self.world.theta_0())
        else:
            self._join()

    def _found_run(self) -> None:
        initial = self.world.theta_0()
        self.chain_handler.load_heads(initial.heads)
        self.accepts_links = True
        state = tuple(head.state_digest for head in initial.heads)
        momentum = tuple(head.momentum_digest for head in initial.heads)
        self.handle(FoundRun(state, momentum, initial.num_elements, LAYOUT))
        self._go_online()

    def _start_from(self, snapshot: SnapshotLoaded) -> None:
        """Give the core a snapshot and the stored entries after it, then go online."""
        self.chain_handler.load_heads(snapshot.heads)
        self.handle(snapshot)
        if self.disk.base is not None:
            self.handle(BaseLoaded(self.disk.base))
        covered = contained(((signed.digest, signed.entry) for signed in self.disk.log), snapshot)
        for signed in list(self.disk.log):
            if signed.entry.header.seq > self.core.ledger.seq:
                self.chain_handler.signed[signed.digest] = signed
                stored = self.disk.is_stored(signed) or signed.digest in covered
                self.handle(EntryArrived(signed.entry, signed.digest, signed.signer, stored))
        self.handle(ChainLoaded())
        self._go_online()

    def _resume(self, checkpoint: Checkpoint) -> None:
        accounts, disk = checkpoint.accounts, self.disk
        self._start_from(accounts.resume_at)
        lost_steps, lost_tokens = disk.steps_at_death - accounts.step, disk.tokens_at_death - accounts.tokens
        resumed = Resumed(accounts.step, accounts.tokens, accounts.accounts, max(0, lost_steps), lost_tokens)
        self.handle(replace(resumed, holds=accounts.holds, shares=accounts.shares))
        assert self.learner_handler is not None
        self.learner_handler.training.resume(checkpoint)

    def _join(self) -> None:
        """Download a snapshot from another peer and start from it."""

        def attempt() -> bool:
            download_sources = [
                each for each in self.download_sources() if each.syncer_handler.durable_snapshot() is not None
            ]
            snapshot = (
                download_sources[0].syncer_handler.durable_snapshot()
                if download_sources and not self.is_frozen
                else None
            )
            if snapshot is None:
                return False
            snapshot = replace(snapshot, whole_chain=self.host.plan.serves)
            if self.host.plan.elects:
                self.disk.snapshot = snapshot
            self._start_from(snapshot)
            return True

        self.retry(self.clock.between(self.world.plan.transfer_ms), attempt)

    def _go_online(self) -> None:
        """Accept connections, search for the syncer, and start the periodic snapshots and directory lookups."""
        self.accepts_links = True
        self._seek_soon((1, 50))
        if self.learner_handler is None:
            self.clock.after(self.world.plan.snapshot_every_ms, self._keep_snapshot)
        if self.host.plan.elects:
            self._poll_directory()

    def crash(self, *, with_host: bool = False) -> None:
        """Kill the process. Its disk survives, and its kernel refuses connections unless the host is gone too."""
        if not self.is_alive:
            return
        self.is_alive, self.is_port_closed = False, not with_host
        tokens = self.core.status(self.local_time()).tokens
        self.disk.tokens_at_death = tokens[0].trained if tokens else 0
        self.disk.steps_at_death = self.learner_handler.training.step if self.learner_handler is not None else 0
        self.world.ended(self)
        for peer in sorted(self.links):
            self.links[peer].disconnect()
        if self.host.process is self:
            self.host.process = None

    def leave(self, *, within_ms: int = 0) -> None:
        """Stop as on SIGTERM: save a checkpoint, submit sampled work or hand over, and send `Goodbye`."""
        if not self.is_alive or self.is_leaving:
            return
        self.is_leaving = True
        if self.learner_handler is not None and within_ms:
            self.learner_handler.training.is_handing_in = True
        elif self.learner_handler is not None:
            self.learner_handler.training.stop_with_save()
        self.handle_after(100, StopRequested("SIGTERM", within_ms))

    # -- events ---------------------------------------------------------------------------------------------------

    def record(self, event: Event, effects: list[Effect]) -> None:
        self.world.handled(self, event, effects)

    def handle(self, event: Event) -> None:
        is_running = self.is_alive and not self.is_frozen
        super().handle(event)
        if is_running and self.core.election.stranded is not None and not self._is_stranded:
            self._is_stranded = True
            self.clock.after(STRANDED_MS, self._restart_if_stranded)

    def _restart_if_stranded(self) -> None:
        self._is_stranded = self.core.election.stranded is not None
        if self.is_alive and self._is_stranded:
            if self.is_frozen:
                self.clock.after(STRANDED_MS, self._restart_if_stranded)
            else:
                self.world.replace_disk(self.host)

    def freeze(self) -> None:
        """Stop handling events. Peers drop their connections when their keep-alives time out."""
        super().freeze()
        since = self._frozen_at = self.clock.now
        self.clock.after(self.clock.between(KEEP_ALIVE_MS), lambda: self._expire_links(since))

    def _expire_links(self, since: int) -> None:
        if self.is_alive and self.is_frozen and self._frozen_at == since:
            for peer in sorted(self.links):
                self.links[peer].disconnect()

    # -- effects --------------------------------------------------------------------------------------------------

    def perform(self, effect: Effect) -> None:
        match effect:
            case Send():
                self._send(effect)
            case DialStandby():
                self.clock.after(2 * self.clock.between(self.world.plan.delay_ms), lambda: self._dial_standby(effect))
            case PersistVote():
                self.write(lambda: self._persist(effect))
            case CloseConnection():
                if (link := self.links.get(effect.peer)) is not None:
                    link.close_when_sent()
                if self.syncer_peer == effect.peer:
                    self.syncer_peer, self._syncer_link = None, None
            case SeekSyncer():
                self.syncer_peer, self._syncer_link, self._hint = None, None, effect.peer
                self._seek_soon((1, 400))
            case RunFinished():
                self.saw_run_finish = self.world.is_run_finished = True
                if self.learner_handler is not None:
                    self.on_worker(self.learner_handler.training.finish)
            case ReadyToLeave():
                assert self.is_leaving
                if self.learner_handler is not None:
                    self.learner_handler.training.stop_with_save()
                self.clock.after(20, self.crash)
            case RefusedForGood() if self.world.plan.measured_on != "syncer":  # an audit may exclude a learner
                self.clock.after(20, self.crash)
            case RefusedForGood():
                raise AssertionError(effect.reason)
            case TokensMerged() | TokensDropped():
                pass
            case _:
                handled = self.chain_handler.perform(effect) or self.syncer_handler.perform(effect)
                assert handled or (self.learner_handler is not None and self.learner_handler.perform(effect)), (
                    f"no handler for {effect!r}"
                )

    def write(self, done: Callable[[], None]) -> None:
        """Queue a disk write, and call `done` when it finishes. A crash loses unfinished writes."""
        slow_ms = 1_500 if self.clock.now < self.host.slow_disk_until else 0
        write_ms = self.clock.between(self.world.plan.times.disk)
        self.run_after(self._writes.reserve(write_ms, after_ms=slow_ms), done)

    def _persist(self, effect: PersistVote) -> None:
        self.disk.vote = effect.record
        self.handle(VotePersisted(effect.number))

    def on_worker(self, action: Callable[[], None]) -> None:
        """Queue an action on the simulated worker thread, which does the tensor work."""
        self.run_after(self._worker.reserve(self.clock.between(self.world.plan.times.codec)), action)

    def report_sealed(self, signed: SignedEntry) -> None:
        self.world.sealed(self, signed)

    def report_state(self, fragment: int, version: int, digest: Digest) -> None:
        self.world.state(self, fragment, version, digest)

    def report_saved(self, save: int) -> None:
        self.world.saved(self, save)

    # -- connections ----------------------------------------------------------------------------------------------

    def mirrors(self) -> list[Process]:
        """Return the processes that this one can dial now."""
        others = [
            each
            for each in self.world.candidate_processes()
            if each is not self and each.accepts_links and not each.is_frozen
        ]
        return [each for each in others if self.world.network.can_dial(self.host, each.host)]

    def download_sources(self) -> list[Process]:
        """Return the processes that this one can dial, syncers first and then by descending term."""
        return sorted(self.mirrors(), key=lambda each: (not each.core.serves, -each.core.ledger.term))

    def directory_candidates(self) -> list[Process]:
        """Return the syncer candidates that this process can see in the directory."""
        others = [each for each in self.world.candidate_processes() if each is not self]
        return [each for each in others if self.world.network.reaches(self.host, each.host)]

    def syncer_in_directory(self) -> PeerId | None:
        """Return the syncer according to the directory, which is sometimes out of date."""
        serving = [each for each in self.directory_candidates() if each.core.serves]
        candidates = [host for host in self.world.candidates if host is not self.host]
        if serving and self.clock.random.random() < 0.8:
            return max(serving, key=lambda each: each.core.election.record.term).peer
        return self.clock.random.choice(candidates).peer if candidates else None

    def reachable_syncer(self) -> Process | None:
        """Return the syncer that this process is connected to, if an upload can reach it now."""
        host = None if self.syncer_peer is None else self.world.by_peer[self.syncer_peer]
        if host is None or host.process is None or host.process.is_frozen:
            return None
        return host.process if self.world.network.can_dial(self.host, host) else None

    def receive_entry(self, signed: SignedEntry, role: AccessRole) -> None:
        if self.is_alive:
            self.chain_handler.arrived(signed, role)

    def push_update(self, receiver: NetworkProcess, update: Digest) -> None:
        assert isinstance(receiver, Process)
        running = self.is_alive and not self.is_frozen and not receiver.is_frozen
        if running and self.world.network.can_dial(self.host, receiver.host):
            receiver.chain_handler.update_arrived(update)

    def _send(self, effect: Send) -> None:
        link = self.links.get(effect.to)
        if link is not None and link.is_up:
            link.send(self, effect)
        elif effect.dial and effect.to in self.world.by_peer:
            queue = self._queued.setdefault(effect.to, deque(maxlen=QUEUED_MAX))
            queue.append(effect)
            if len(queue) == 1:
                self.world.network.dial(self, effect.to, lambda link: self._dialed(effect.to, link))

    def _dial_standby(self, effect: DialStandby) -> None:
        ok = any((each.peer, each.host.address) == (effect.peer, effect.address) for each in self.mirrors())
        self.handle(StandbyDialled(effect.peer, effect.address, ok))

    def _dialed(self, peer: PeerId, link: Link | None) -> None:
        queue = self._queued.pop(peer, deque())
        if link is None or not self.is_alive:
            return
        self.handle(Connected(peer))
        for effect in queue:
            self._send(effect)

    def link_lost(self, link: Link, peer: PeerId) -> None:
        """Report a broken link to the core. A link that was replaced is ignored, unless it led to the syncer."""
        is_syncer_link = link is self._syncer_link
        if is_syncer_link:
            self.syncer_peer, self._syncer_link = None, None
        if self.links.get(peer) is link:
            del self.links[peer]
        elif not (is_syncer_link and self.core.seeks):
            return
        self.handle(Disconnected(peer, "cut"))
        other = link.other(self)
        if isinstance(other, Process) and self._has_lost(other) and not self._is_probing:
            self._probe_after(0, other, PROBES_MAX)
        if is_syncer_link and self.syncer_peer is None:
            self._seek_soon((200, 900))

    def _has_lost(self, syncer: Process) -> bool:
        """Return whether this process has made its promise to `syncer` and has no link to it."""
        is_watched = self.core.election.watched_syncer == PeerBoot(syncer.peer, syncer.boot)
        return is_watched and syncer.peer not in self.links

    def _probe_after(self, pause_ms: int, syncer: Process, dials_left: int) -> None:
        self._is_probing = True
        round_trip_ms = sum(self.world.plan.delay_ms)
        self.run_after(pause_ms + round_trip_ms, lambda: self._probe(syncer, dials_left))

    def _probe(self, syncer: Process, dials_left: int) -> None:
        """Report a refused dial to the lost syncer, and dial again after a pause."""
        self._is_probing = False
        if not self._has_lost(syncer) or not self._is_refused_by(syncer):
            return
        self.handle(SyncerGone(syncer.peer, syncer.boot))
        if dials_left > 1 and self._has_lost(syncer):
            self._probe_after(AFTER_REFUSAL_MS, syncer, dials_left - 1)

    def _is_refused_by(self, syncer: Process) -> bool:
        """Return whether a dial is refused: by a stopped forwarder, or by a reachable host on which nothing listens."""
        network = self.world.network
        if network.is_refusing(syncer.host):
            return network.reaches(self.host, syncer.host)
        successor = syncer.host.process
        is_closed = syncer.is_port_closed and (successor is None or not successor.accepts_links)
        return is_closed and network.can_dial(self.host, syncer.host)

    def _seek_soon(self, ms: tuple[int, int]) -> None:
        if not self._seeking:
            self._seeking = True
            self.clock.after(self.clock.between(ms), self._seek)

    def _seek(self) -> None:
        """Dial the likely syncer, and retry until a link is up."""
        self._seeking = False
        if not self.is_alive or self.syncer_peer is not None or not self.core.seeks:
            return
        if self.is_frozen:
            self._seek_soon((200, 900))
            return
        target = self._hint if self._hint is not None else self.syncer_in_directory()
        self._hint = None
        if target is None or target == self.peer:
            self._seek_soon((200, 900))
            return
        self._seeking = True
        self.world.network.dial(self, target, lambda link: self._syncer_dialed(target, link))

    def _syncer_dialed(self, peer: PeerId, link: Link | None) -> None:
        self._seeking = False
        if link is None or self.syncer_peer is not None or not self.core.seeks:
            self._seek_soon((200, 900))
            return
        self.syncer_peer, self._syncer_link = peer, link
        self.handle(Connected(peer, seeking=True))

    def _poll_directory(self) -> None:
        """Report the directory's candidates to the core, and repeat every few seconds."""
        if not self.is_alive:
            return
        sightings = tuple(
            Sighting(each.peer, each.core.election.best.rank, _serving_term(each))
            for each in self.directory_candidates()
        )
        self.handle(Sighted(sightings))
        self.clock.after(self.clock.between((2_000, 5_000)), self._poll_directory)

    # -- snapshots ------------------------------------------------------------------------------------------------

    def _keep_snapshot(self) -> None:
        if not self.is_alive:
            return
        ledger = self.core.state_ledger()
        if ledger is not None and 1 <= ledger.seq <= self.core.ledger.seq and not self.is_frozen:
            snapshot = self.snapshot_from(ledger)
            self.write(lambda: self._snapshot_kept(snapshot))
        self.clock.after(self.world.plan.snapshot_every_ms, self._keep_snapshot)

    def _snapshot_kept(self, snapshot: SnapshotLoaded) -> None:
        self.disk.snapshot = snapshot
        self.handle(SnapshotKept(Seq(snapshot.seq)))
        self.chain_handler.compact()

    def snapshot_from(self, ledger: Ledger) -> SnapshotLoaded:
        """Return a snapshot of the outer state, which must match `ledger`."""
        held = tuple((each.version, each.state_digest) for each in ledger.heads)
        assert held == tuple((state.version, state.theta) for state in self.chain_handler.outer), (
            "the outer state does not match the snapshot's ledger"
        )
        return replace(ledger.snapshot(), whole_chain=self.host.plan.serves)


def _serving_term(process: Process) -> Term | None:
    return process.core.election.record.term if process.core.serves else None
