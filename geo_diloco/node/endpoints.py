"""Supplies a listening node's responses to the HTTP routes in `runtime/server/app.py`."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Any, Protocol

from geo_diloco.common.description import Description
from geo_diloco.common.machine_settings import NO_HOST
from geo_diloco.common.observability import Counters
from geo_diloco.common.wording import text_of
from geo_diloco.errors import ConfigError, RefusedError, TransferError
from geo_diloco.manifest import Digest, PeerId, Seq
from geo_diloco.node.addresses.settings import http_address, listen_host
from geo_diloco.node.backup.scheduler import BackupScheduler
from geo_diloco.node.context import NodeContext
from geo_diloco.node.folder.corpus_summary import read_summary
from geo_diloco.node.folder.evaluators import newest_evaluators
from geo_diloco.node.folder.finished import HISTORY_FILE, saved_history
from geo_diloco.node.handlers.answers import AnswerKeeper
from geo_diloco.node.handlers.evaluation import EvaluationResults
from geo_diloco.node.handlers.follower import FollowerHandler
from geo_diloco.node.handlers.keeping import KeepHandler
from geo_diloco.node.handlers.links import Links
from geo_diloco.node.handlers.policy import access_status
from geo_diloco.node.handlers.reconnect import Reconnector
from geo_diloco.node.handlers.rollback import RollbackHandler
from geo_diloco.node.handlers.syncer import SyncerHandler
from geo_diloco.node.publishing.publisher import Publisher
from geo_diloco.node.search import try_peer
from geo_diloco.node.services.activity import ActivityMeter
from geo_diloco.node.services.admission import AdmissionKeeper
from geo_diloco.node.services.compaction import Compactor
from geo_diloco.node.services.credit import CreditService
from geo_diloco.node.services.history import RunHistory, learning_rate
from geo_diloco.node.services.locator import PeerLocator, directory_status
from geo_diloco.node.services.progress import ProgressLogger
from geo_diloco.node.services.relays import RelayService
from geo_diloco.node.services.snapshots import SnapshotKeeper
from geo_diloco.node.startup.contacts import ContactBook
from geo_diloco.protocol.access import Rights
from geo_diloco.protocol.chain.ledger import SERIES_MAX
from geo_diloco.protocol.events import AmendmentAsked, HandoverAsked
from geo_diloco.protocol.messages import BlobRef, Envelope, NamedPeer, Record, Reform
from geo_diloco.protocol.peer import PeerMachine
from geo_diloco.protocol.reasons import all_of
from geo_diloco.runtime.bootstrap.fallback import PeerDirectory
from geo_diloco.runtime.discovery.contacts import Contacts
from geo_diloco.runtime.driver import Driver, LagProbe
from geo_diloco.runtime.net.client import fetch_status
from geo_diloco.runtime.net.control import ControlLink
from geo_diloco.runtime.server.app import HttpServer
from geo_diloco.runtime.server.responses import Refusal
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.transfer.sources import SourcePool
from geo_diloco.runtime.wire.credit import OwnCredit, PeopleExchange, PersonClaim
from geo_diloco.runtime.wire.places import PlaceAnswer
from geo_diloco.runtime.wire.samples import Sample, SamplesInfo
from geo_diloco.runtime.wire.signed import Order, Signed, open_amendment
from geo_diloco.runtime.wire.status import RunStatus, build_status, epoch_of
from geo_diloco.version import __version__

UPLOADS_WAIT_S = 30.0
SYNCERS_STATUS_S = 15.0
NAMES_SHOWN = 64


class ServedNode(Protocol):
    """What the routes need of a `ListeningNode`."""

    ctx: NodeContext
    core: PeerMachine
    driver: Driver
    directory: PeerDirectory
    links: Links
    sources: SourcePool
    reconnector: Reconnector
    follower: FollowerHandler
    syncer: SyncerHandler
    rollback: RollbackHandler
    kept: KeepHandler
    locator: PeerLocator
    compactor: Compactor
    keeper: SnapshotKeeper
    meter: ActivityMeter
    progress: ProgressLogger
    backups: BackupScheduler | None
    admission: AdmissionKeeper
    publisher: Publisher | None


class AdminHandler:
    """Carries out the owner's handover, amend and reform orders, which the HTTP server has authenticated."""

    def __init__(self, node: ServedNode) -> None:
        self._node = node
        self._ctx = node.ctx

    def handle(self, order: Order) -> str:
        """Return the outcome as text for the owner. Raises RefusedError or TransferError."""
        if order.wish == "reform":
            return self._reform(Signed.from_line(order.signed))
        if order.wish == "amend" and open_amendment(order.signed)[0].changes.access:
            self._ctx.policy.offer(order.signed)
            if not self._node.core.serves:
                return "policy stored"
        if not self._node.core.serves:
            raise TransferError("this peer is not the syncer now")
        if order.wish == "amend":
            return self._amend(order.signed)
        self._ctx.log.note("handover", "the run's owner requested a handover")
        self._node.driver.feed(HandoverAsked(order.to))
        return "handing over"

    def _reform(self, signed: Signed) -> str:
        entry = self._ctx.chain.verify(signed)
        if not isinstance(entry, Reform) or signed.signer != self._ctx.manifest.founder:
            raise RefusedError("not a reform that the run's owner signed")
        self._ctx.log.note("reform", f"the run's owner replaced the electors: reform {entry.lineage}")
        self._node.follower.take_entry(signed)
        if not self._node.core.election.knows(signed.digest):
            raise RefusedError(f"reform {entry.lineage} was rejected: see this peer's log")
        return f"reform {entry.lineage} is accepted"

    def _amend(self, signed: str) -> str:
        asked = AmendmentAsked(*open_amendment(signed), signed)
        core, number = self._node.core, asked.order.number
        if any(each.order == signed for each in core.ledger.amended):
            return f"amendment {number} is in force"
        if why_not := core.why_not_amend(asked):
            raise RefusedError(f"amendment {number} is refused: {text_of(why_not)}")
        self._ctx.log.note("amend", f"the run's owner requested amendment {number}")
        self._node.driver.feed(asked)
        return f"amendment {number} is being appended"


class Endpoints:
    """Owns the HTTP server and implements its `ServerPort` on the event loop.

    The port is bound before the state machine is built, because its first messages contain the address. Until `begin`,
    chain requests return nothing and control connections are closed.
    """

    def __init__(self, ctx: NodeContext, transfers: TransferContext, book: ContactBook) -> None:
        self._ctx = ctx
        self._transfers = transfers
        self._book = book
        self._begun: ServedNode | None = None
        self.run = ctx.run
        self.manifest = ctx.manifest.canonical_bytes()
        self.layout = ctx.layout.to_json().encode()
        self.address = ""
        """The address that other peers dial. Empty until `listen` returns."""
        self.counters = Counters()
        self.lag = LagProbe()
        self.disk_bytes = 0
        self.late_heldout: list[tuple[Seq, float]] = []
        """Losses measured after the chain ended."""
        earlier = saved_history(ctx.run_dir)
        self.history = RunHistory(earlier, ctx.log, lambda: self._node.links.names.current(), self._syncers_status)
        self.evaluation = EvaluationResults(AnswerKeeper(ctx, earlier.answers, self.history.add_scores))
        self.credit = CreditService(ctx, lambda: self._node.core.ledger)
        self._epoch_tokens = read_summary(ctx.run_dir.assets).epoch_tokens
        self._heldout_at: dict[int, float] = {}
        self._server = HttpServer(
            self,
            ctx.identity,
            ctx.store,
            bandwidth=transfers.bandwidth,
            assets=ctx.assets.blobs,
            access=ctx.access,
            kept_free=8 * sum(ctx.layout.num_elements),  # a snapshot: weights and momentum in float32
        )
        self._server.is_published = bool(ctx.public_url)
        self._server.ask_place = self._ask_place
        self.relays = RelayService(ctx, self._server)

    @property
    def has_begun(self) -> bool:
        return self._begun is not None

    @property
    def _node(self) -> ServedNode:
        assert self._begun is not None
        return self._begun

    async def listen(self, port: int) -> int:
        """Start the HTTP server and return its port. If `port` is taken and the user did not choose it, use any."""
        config = self._ctx.config
        host = listen_host(config, self._ctx.identity.peer_id)
        try:
            bound = await self._server.start(host, 0 if config.host == NO_HOST else port)
        except ConfigError:
            is_any_port_fine = bool(config.relay) and "port" not in config.model_fields_set
            if config.port and not is_any_port_fine:
                raise
            bound = await self._server.start(host, 0)
        self.address = await self.relays.start() or http_address(config, bound, self._ctx.identity.peer_id)
        self._server.auth.address = self.address
        return bound

    def relay_problem(self) -> str:
        relay = self._server.relay_status()
        return relay.problem if relay else ""

    def begin(self, node: ServedNode, host: str) -> None:
        """Answer requests from `node`, whose state machine has loaded the chain. `host` is as in its `Hello`."""
        self._begun = node
        self._server.take_places = lambda places: node.admission.take_copy(places)
        ctx = self._ctx
        if node.publisher is not None:
            self._server.use_publisher(node.publisher)
        node.links.names.keep_in(ctx.run_dir.root)
        node.links.names.learn([NamedPeer(ctx.identity.peer_id, host, True)])

    def _ask_place(self, rights: Rights | None) -> PlaceAnswer:
        if not self.has_begun:
            raise Refusal(503, "not-now", "this peer is still starting")
        return self._node.admission.ask(rights)

    async def _syncers_status(self) -> RunStatus | None:
        urls = self._node.sources.urls()
        if not urls or self._node.reconnector.connection == 0:
            return None
        request = fetch_status(self._transfers.session, urls[0], counters=self._transfers.counters)
        status = RunStatus.parse(await try_peer(request, SYNCERS_STATUS_S) or {})
        return status if status.role == "syncer" and status.run == self.run else None

    def _shown_names(self) -> dict[str, str]:
        """Return the labels of the servers and electors, and those of as many other peers as fit."""
        names = self._node.links.names
        shared = names.shared(each.peer for each in self._node.core.election.roster)
        labels = names.current().labels
        peers = [*(each.peer for each in shared), *islice(reversed([*labels]), NAMES_SHOWN)]
        return {peer: labels[peer] for peer in peers if peer in labels}

    async def stop(self) -> None:
        await self._server.stop()

    def sealed(self, entry: object) -> None:
        """Record the time of a held-out loss when this peer seals its entry."""
        if isinstance(entry, Record):
            if self.has_begun and len(self._heldout_at) > 2 * SERIES_MAX:
                kept = dict(self._node.core.ledger.heldout)
                self._heldout_at = {seq: at for seq, at in self._heldout_at.items() if seq in kept}
            self._heldout_at[entry.measured_seq] = self.counters.uptime_s

    # ---- the chain

    def signed_entries(self, from_seq: int, limit: int) -> Iterator[Signed]:
        """Yield the stored entries of the current chain from `from_seq` on. The newest may not be durable yet."""
        if not self.has_begun:
            return
        election, base = self._node.core.election, self._ctx.chain.base
        for seq in range(from_seq, from_seq + limit):
            digest = election.digest_at(Seq(seq))
            signed = None if digest is None else self._ctx.chain.signed(digest)
            if signed is not None:
                yield signed
            elif seq == from_seq and base is not None and seq <= base.seq:
                detail = f"the chain continues at entry {base.seq + 1}; /v1/base replaces the rest"
                raise Refusal(410, "compacted", detail)
            else:
                return

    async def base(self, next_seq: int, state_seq: int | None) -> tuple[Signed, ...]:
        return await self._node.compactor.base_for(next_seq, state_seq) if self.has_begun else ()

    def proof(self, first: int, limit: int) -> list[Signed]:
        return self._node.compactor.proof.entries(first, limit) if self.has_begun else []

    async def snapshot(self, fragments: tuple[int, ...] | None) -> Signed | None:
        return await self._node.keeper.newest() if self.has_begun else None

    # ---- this peer

    @property
    def blob_bytes_served(self) -> int:
        """The bytes of blobs that this peer's server has received and sent."""
        return self._server.counters.blob_in + self._server.counters.blob_out

    async def save_history(self) -> None:
        """Keep the curves, the scores and the model's answers through a crash. The chain has none of them."""
        answers = self.evaluation.answers.answers
        history = RunStatus(seq=self._node.core.ledger.seq, answers=answers, **self.history.fields())
        path = self._ctx.run_dir.root / HISTORY_FILE
        with suppress(OSError):  # the disk monitor reports a full disk
            await asyncio.to_thread(atomic_write, path, json.dumps(history.to_json()).encode(), syncs=False)

    def status(self) -> dict[str, Any]:
        ctx, served, asked = self._ctx, self._server.counters, self._transfers.counters
        self.counters.bytes_in = served.blob_in + served.control_in + asked.blob_in + asked.control_in
        self.counters.bytes_out = served.blob_out + served.control_out + asked.blob_out + asked.control_out
        if not self.has_begun:
            return {"run": ctx.run, "name": ctx.manifest.name, "peer": ctx.identity.peer_id}
        node = self._node
        now = node.driver.now()
        status = node.core.status(now)
        status = replace(status, heldout=(*status.heldout, *self.late_heldout))
        if revoked := set(ctx.policy.current.revoked_peers):  # nobody should miss them
            left = (replace(each, said_goodbye=True) if each.peer in revoked else each for each in status.learners)
            status = replace(status, learners=tuple(left))
        self.history.note_changes(status, node.core.ledger)
        activity = node.meter.activity(now / 1000)
        if why := self._why_full(activity.idle_s):
            waiting = tuple(replace(each, reason=all_of(why, each.reason), due_ms=None) for each in status.waiting)
            status = replace(status, waiting=waiting)
        lease_until = node.core.election.lease_until(now)
        run_status = build_status(
            status,
            self.counters,
            run=ctx.run,
            name=ctx.manifest.name,
            peer=ctx.identity.peer_id,
            heldout_at=self._heldout_at,
            heldout_measured_by=newest_evaluators(ctx.run_dir, status.heldout),
            heldout_sources=self.evaluation.by_source,
            metrics=self.history.newest_scores | self.evaluation.metrics,
            is_language_model=ctx.manifest.model.factory is None,
            has_adapter=ctx.manifest.model.lora is not None,
            is_founder=ctx.identity.peer_id == ctx.manifest.founder,
            prompts=list(ctx.manifest.evaluation.prompts),
            answers=self.evaluation.answers.answers,
            samples=self._shown_samples(),
            names=self._shown_names(),
            machines=node.links.names.current().machines,
            learning_rate=learning_rate(status),
            epoch=epoch_of(status.tokens_total, self._epoch_tokens),
            commit_ages=node.meter.commit_ages(now / 1000),
            activity=activity,
            setbacks=node.progress.setbacks.info(status),
            throughput=node.meter.throughput(now / 1000),
            connected=node.core.serves or node.reconnector.connection != 0,
            disk_full=why,
            disk_bytes=self.disk_bytes,
            lease_ms=None if lease_until is None else lease_until - now,
            mirror=self.why_no_mirror() or None,
            num_waiting=node.admission.num_waiting,
            access=access_status(ctx, node.links),
            backup=node.backups.status() if node.backups else None,
            **({"publishing": node.publisher.status()} if node.publisher else {}),
            relay=self._server.relay_status(),
            loop=self.lag.status(),
            version=__version__,
            refused=self._server.versions.refused(),
            older_peers=[],
            kept=node.kept.status(),
            **self.history.fields(),
            **node.rollback.status(),
            **directory_status(node.directory, ctx.invite),
            **self._transfers.bandwidth.status(),
        )
        return self.credit.book().in_status(run_status).to_json()

    def _shown_samples(self) -> SamplesInfo | None:
        """Whoever can read the status can download a served corpus too, but must see no row of another."""
        samples = self.evaluation.answers.samples
        is_served = all(part.serve for part in self._ctx.manifest.data.parts())
        return samples if samples is None or is_served else samples.without_rows()

    def _why_full(self, idle_s: float) -> str:
        """Return why the disk is full, or "". Uploads refused for lack of space count only if commits have stalled."""
        waiting = self._server.reservations.why_refusing() if idle_s >= UPLOADS_WAIT_S else ""
        return self._ctx.store.why_full() or waiting

    def contacts(self) -> Contacts:
        if not self.has_begun:
            return Contacts((self.address,) if self.address else ()).before(self._book.known)
        locator = self._node.locator
        return locator.own_contacts().before(Contacts(locator.named())).before(self._book.known)

    def description(self, offered: Description, author: PeerId | None) -> Description:
        store = self._ctx.description
        if offered and author is not None and self._ctx.manifest.script is not None:
            if not self.has_begun or not self._node.core.serves:
                raise Refusal(503, "not-now", "this peer is not the syncer now")
            try:
                store.offer(offered, author, has_work=self._node.core.ledger.num_commits > 0)
            except OSError as exc:
                raise Refusal(507, "disk-full", "the description can't be stored") from exc
        return store.parts

    def sampled(self, answers: Sample, author: PeerId | None) -> None:
        if self.has_begun and author is not None:
            is_asked = self._node.core.evaluation_request_of(author) is not None
            if self.evaluation.answers.take_sample(author, answers, is_asked=is_asked):
                return
        raise Refusal(403, "not-asked", "the syncer has not asked this peer to measure that commit")

    @property
    def owner(self) -> PeerId:
        return self._ctx.manifest.founder

    def order(self, order: Order) -> str:
        if not self.has_begun:
            raise TransferError("this peer is still starting")
        if order.wish == "rollback":
            return self._node.rollback.order(order.signed)
        return AdminHandler(self._node).handle(order)

    # ---- credit

    def claimed(self, claim: PersonClaim, machine: PeerId | None) -> OwnCredit:
        if machine is None:
            raise Refusal(403, "unsigned", "the machine must sign the request in which a person claims it")
        return self._begun_credit().claimed(claim, machine)

    def people(self) -> bytes:
        return self._begun_credit().people()

    def exchange_people(self, request: PeopleExchange) -> PeopleExchange:
        return self._begun_credit().exchange(request)

    def _begun_credit(self) -> CreditService:
        if not self.has_begun:
            raise Refusal(503, "not-now", "this peer is still starting")
        return self.credit

    # ---- blobs

    def accepts(self, digest: Digest, uploader: PeerId | None) -> BlobRef | None:
        """Return the blob that `uploader` may upload under this digest, or None.

        That is a missing update if this node asked the uploader for entries, or a contribution that it announced.
        """
        if not self.has_begun:
            return None
        if (update := self._node.follower.accepts(digest)) is not None:
            return update if uploader is None or self._node.links.was_asked(uploader) else None
        return self._node.syncer.accepts(digest, uploader)

    def must_sync(self, digest: Digest) -> bool:
        return not self.has_begun or self._node.follower.accepts(digest) is not None

    def blob_arrived(self, ref: BlobRef) -> None:
        if self.has_begun:
            self._node.syncer.blob_arrived(ref)
            self._node.follower.blob_arrived(ref)

    def why_no_mirror(self) -> str:
        if self.has_begun and self._node.core.serves:
            return ""  # the syncer always serves updates
        return self._transfers.bandwidth.quota.why_used_up() if self._ctx.config.mirror else "mirroring is turned off"

    # ---- connections

    def opened(self, link: ControlLink, envelope: Envelope) -> None:
        if not self.has_begun:
            link.close("this peer is still starting")
            return
        self._node.links.opened(link, envelope)

    def received(self, link: ControlLink, item: Envelope | Signed) -> None:
        if self.has_begun:
            self._node.links.received(link, item)

    def closed(self, link: ControlLink, reason: str) -> None:
        if self.has_begun:
            self._node.links.closed(link, reason)
