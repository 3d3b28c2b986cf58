"""Keep a server's credit book saved and in step with the syncer's, and tell a learner where it stands."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

from geo_diloco.common.observability import EventLog
from geo_diloco.common.peer_names import machine_of_invite
from geo_diloco.common.retry import at_most
from geo_diloco.config import PeerConfig
from geo_diloco.config.peer import PERSON_KEY_VARIABLE
from geo_diloco.errors import RemoteProtocolError
from geo_diloco.manifest import PeerId
from geo_diloco.node.context import NodeContext
from geo_diloco.node.folder.credit import CreditBook
from geo_diloco.node.folder.person import person_in, person_key_path, public_group_of
from geo_diloco.node.search import try_peer
from geo_diloco.node.startup.join import JoinContext
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.peer import PeerMachine
from geo_diloco.runtime.net.client import Session, exchange_people, post_claim
from geo_diloco.runtime.wire.credit import OWNERS_PER_EXCHANGE, OwnCredit, PeopleExchange, PeopleList, PersonClaim

SyncerConnection = Callable[[], tuple[int, str]]
"""Returns the number of the connection to the syncer, which is 0 without one, and the syncer's URL."""
LOOK_S = 1.0
REQUEST_S = 60.0
RETRY_S = 10.0
ASK_EVERY_S = 60.0
ASK_AFTER_MERGE_S = 10.0
LIST_AGE_S = 60.0
LONG_LIST_BYTES = 100_000
"""Requests for everybody's credit within `LIST_AGE_S` share one list, if it is this long."""


class PeopleCopier:
    """Brings a book and another server's into step, in both directions: each may have been the syncer."""

    def __init__(self, book: CreditBook) -> None:
        self._book = book
        self._read = "", 0
        self._sent = "", 0
        self._hidden_serial = 0

    async def copy(self, send: Callable[[PeopleExchange], Awaitable[PeopleExchange]]) -> bool:
        """Return True once neither has anything left to send. Raises what `send` raises, and RemoteProtocolError."""
        book = self._book
        while True:
            name = book.owners.name
            owners, end = book.owners.read(*self._sent)
            hidden = book.hidden.signed if book.hidden.serial > self._hidden_serial else ""
            request = PeopleExchange.model_construct(
                owners=owners, wanted=self._read, hidden_serial=book.hidden.serial, hidden=hidden
            )
            answer = await send(request)
            is_new_log = answer.log != self._read[0]
            self._sent = name, 0 if is_new_log else end
            self._read = answer.log, answer.end
            self._hidden_serial = answer.hidden_serial
            book.hidden.offer(answer.hidden)
            book.take_owners(answer.owners)
            if not is_new_log and max(len(owners), len(answer.owners)) < OWNERS_PER_EXCHANGE:
                return True


class CreditService:
    """A founder's or standby's side. Use it on the event loop."""

    def __init__(self, ctx: NodeContext, ledger: Callable[[], Ledger]) -> None:
        self._ctx = ctx
        self._ledger = ledger
        self._book = CreditBook(ctx.run_dir.root, ctx.manifest)
        self._copier = PeopleCopier(self._book)
        self._writing = asyncio.Lock()
        self._listed_at = -LIST_AGE_S
        self._listed_state = 0, False
        self._list = b""

    def book(self) -> CreditBook:
        self._book.follow(self._ledger())
        self._book.settle(_now_ms())
        return self._book

    def claimed(self, claim: PersonClaim, machine: PeerId) -> OwnCredit:
        """Raises RemoteProtocolError."""
        if not claim.is_for(run=self._ctx.run, machine=machine):
            raise RemoteProtocolError("the person has not signed this claim for this machine and run")
        self._book.claim(machine, claim, _now_ms())
        return self.book().own_credit(machine, self._ledger())

    def people(self) -> bytes:
        """Return a `PeopleList`. Strangers may ask for it, and a long one takes a while to make."""
        book = self.book()
        state = book.hidden.serial, self._ledger().finished is not None
        is_outdated = state != self._listed_state or time.monotonic() - self._listed_at > LIST_AGE_S
        if is_outdated or len(self._list) < LONG_LIST_BYTES:
            self._listed_state = state
            self._list = PeopleList.model_construct(people=book.people()).to_bytes()
            self._listed_at = time.monotonic()
        return self._list

    def exchange(self, request: PeopleExchange) -> PeopleExchange:
        return self.book().exchange(request)

    async def keep_saved(self) -> None:
        while True:
            await self.save()
            await asyncio.sleep(LOOK_S)

    async def save(self) -> None:
        async with self._writing:
            book = self.book()
            try:
                if (write := book.owners.take_write()) is not None:
                    await asyncio.to_thread(write)
                book.hidden.sync()
            except OSError as exc:
                book.owners.write_failed()
                self._ctx.log.note("credit", f"the volunteers' names are not saved: {exc}", level="warning", cause=exc)

    async def follow_syncer(self, session: Session, syncer: SyncerConnection) -> None:
        while True:
            has_failed = not await self.copy_from_syncer(session, syncer)
            await asyncio.sleep(RETRY_S if has_failed else LOOK_S)

    async def copy_from_syncer(self, session: Session, syncer: SyncerConnection) -> bool:
        """Return False if there is a syncer and it has not answered."""
        connection, url = syncer()
        if not connection:
            return True
        return bool(await try_peer(self._copier.copy(lambda sent: exchange_people(session, url, sent)), REQUEST_S))


class CreditReporter:
    """A learner's side: it tells each syncer whose machine this is, and keeps the answer."""

    def __init__(self, join: JoinContext, config: PeerConfig, tokens_merged: Callable[[], int]) -> None:
        """`tokens_merged` is the learner's own count. Raises ConfigError if the person's key is malformed."""
        self._tokens_merged = tokens_merged
        self._merged_when_asked = 0
        self._join = join
        self._is_volunteer = config.volunteer
        self._claim = _claim_of(join, config, join.log)
        self._url = ""
        """The last syncer's, which still answers once this learner has said goodbye."""
        self._own: OwnCredit | None = None
        self._tokens_waiting = 0

    async def run(self, syncer: SyncerConnection) -> None:
        while True:
            connection, url = syncer()
            merged = self._tokens_merged()
            if connection:
                self._url = url
                await self._ask()
            asked_at = time.monotonic()
            while syncer()[0] == connection:
                is_outdated = self._own is None or self._tokens_merged() != merged
                if time.monotonic() - asked_at >= (ASK_AFTER_MERGE_S if is_outdated else ASK_EVERY_S):
                    break
                await asyncio.sleep(LOOK_S / 4)

    async def ask_last(self, core: PeerMachine, *, within_s: float) -> None:
        """Get the figures for the farewell. Work that is on its way may be merged after this learner has left."""
        if self._url:
            async with at_most(within_s):
                await self._ask()
        if core.ledger.finished is not None:
            return
        sizes = core.ledger.num_elements
        merged_until = dict(enumerate(self._own.merged_until)) if self._own else {}
        waiting = {each.fragment for each in core.undecided() if each.last_step > merged_until.get(each.fragment, 0)}
        weighted = sum(sizes[p] * each.in_flight for p, each in enumerate(core.tokens()) if p in waiting)
        self._tokens_waiting = weighted // max(1, sum(sizes))

    async def _ask(self) -> None:
        join = self._join
        merged = self._tokens_merged()
        own = await try_peer(post_claim(join.session, self._url, self._claim, counters=join.counters), REQUEST_S)
        if own is None:
            return
        if self._own is None and self._is_volunteer:
            where = f"copy person.key from {person_key_path().parent}, or put its line into {PERSON_KEY_VARIABLE}"
            who = f"{own.name} ({own.id})" if own.name else f"{own.id}, without a public name"
            join.log.note("credit", f"this work counts for {who}. To add another machine, {where}")
        self._own = own
        self._merged_when_asked = merged

    def figures(self) -> dict[str, Any]:
        """Return fields of `PeerState`, with what was merged since the syncer's answer. Any thread may call this."""
        counters = self._join.counters
        figures: dict[str, Any] = {
            "bytes_up": counters.blob_out + counters.control_out,
            "bytes_down": counters.blob_in + counters.control_in,
            "tokens_waiting": self._tokens_waiting,
        }
        if (own := self._own) is None:
            return figures
        since = max(0, self._tokens_merged() - max(own.machine_tokens, self._merged_when_asked))
        figures |= {"person": own.id, "name": own.name, "machines": own.machines}
        figures |= {"rank": own.rank, "people": own.people}
        share = (own.tokens + since) / max(1, own.tokens_total + since)
        return figures | {"person_tokens": own.tokens + since, "person_share": share}


def _claim_of(join: JoinContext, config: PeerConfig, log: EventLog) -> PersonClaim:
    """A private group fills in its members' names with their host names, so those never count as chosen."""
    grant = join.invite.grant
    public_group = public_group_of(join.run_dir.root)
    is_member = grant is not None and bool(machine_of_invite(grant.name)) and not public_group
    try:
        person = person_in(public_group or join.invite.run)
    except OSError as exc:
        text = f"this folder has a record of its own, as the person's key can't be kept: {exc}"
        log.note("credit", f"{text}; set {PERSON_KEY_VARIABLE} or XDG_STATE_HOME", level="warning", cause=exc)
        person = join.identity
    name = "" if is_member else config.name
    return PersonClaim.signed(person, name, run=join.invite.run, machine=join.identity.peer_id)


def _now_ms() -> int:
    return int(time.time() * 1000)
