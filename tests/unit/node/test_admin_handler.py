"""A peer carries out handover, amend and reform orders only if the run's owner signed them, and only once."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from geo_diloco.common.wording import text_of
from geo_diloco.errors import GeoDilocoError, RefusedError, RemoteProtocolError, TransferError
from geo_diloco.manifest import BranchId, Digest, EvalSpec, PeerId, RunId, RunRules, Seq, Term
from geo_diloco.node.endpoints import AdminHandler
from geo_diloco.node.handlers.follower import FollowerHandler
from geo_diloco.protocol.amendments import AmendmentOrder, Changes
from geo_diloco.protocol.effects import Effect, Evaluate, KeepEntry, Seal
from geo_diloco.protocol.events import AmendmentAsked, EntryArrived, EntryStored, Evaluated, Event, HandoverAsked
from geo_diloco.protocol.identity import HelloInfo, LocalPeer
from geo_diloco.protocol.messages import Entry, EntryHeader, Record, Reform
from geo_diloco.protocol.peer import PeerMachine
from geo_diloco.protocol.reasons import Why, code_of
from geo_diloco.runtime.storage.chain import ChainCopy
from geo_diloco.runtime.storage.store import ChainStore
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.signed import Order, Signed, seal_amendment, seal_entry
from geo_diloco.sim.protocol.disk import LAYOUT, RUN
from tests.support.protocol.chains import FOUNDER_BOOT, SYNC, ChainBuilder, seat
from tests.support.protocol.single import BOOT, Single, vote_record
from tests.support.protocol.standing import sealed

OWNER, STRANGER = Identity.generate(), Identity.generate()
OWN_SEAT = seat(OWNER.peer_id, "owner:1")
ELSEWHERE = RunId("cd" * 20)


class OwnerPeer(Single):
    """The owner's own peer, the only elector, with a chain of four entries on its disk; it serves after a moment."""

    def __init__(self, folder: Path) -> None:
        chain = self.chain = ChainBuilder()
        chain.syncer, chain.roster = OWNER.peer_id, (OWN_SEAT,)
        chain.found()
        chain.open(syncer=OWNER.peer_id, boot=FOUNDER_BOOT)
        chain.commit(0)
        chain.commit(1)
        self.fed: list[Event] = []
        self.notes: list[str] = []
        rules = RunRules(sync=SYNC, evaluation=EvalSpec(every_seconds=0), founder=OWNER.peer_id)
        record = replace(vote_record(chain), enrolment=OWN_SEAT.enrolment)
        self.core = PeerMachine(
            peer=OWNER.peer_id,
            boot=BOOT,
            role="follower",
            rules=rules,
            run=RUN,
            layout_digest=LAYOUT,
            hello=HelloInfo(address=OWN_SEAT.address),
            seat=LocalPeer(may_serve=True, may_elect=True, record=record, machine=OWN_SEAT.host),
        )
        self.load(chain.snapshot(whole_chain=True), chain.events)
        self.copy = ChainCopy(ChainStore(folder / "chain.jsonl"), run=RUN)
        log = SimpleNamespace(note=lambda about, text, level="info": self.notes.append(text))
        ctx = SimpleNamespace(chain=self.copy, log=log, manifest=SimpleNamespace(founder=OWNER.peer_id))
        self.follower = FollowerHandler(ctx, self, None, None)
        self.admin = AdminHandler(SimpleNamespace(ctx=ctx, core=self.core, driver=self, follower=self.follower))

    def feed(self, event: Event) -> None:
        self.fed.append(event)
        self.give(event)

    def answer(self, effect: Effect) -> Event | None:
        match effect:
            case Seal():
                return sealed(effect)
            case KeepEntry():
                return EntryStored(effect.digest)
            case Evaluate():
                return Evaluated(effect.seq, None)
        return None

    def serving(self) -> OwnerPeer:
        self.pass_time(20_000)
        assert self.core.serves
        return self

    # -- orders

    def reform(self, signed: Signed | str) -> str:
        line = signed if isinstance(signed, str) else signed.to_line()
        return self.admin.handle(Order(run=RUN, nonce="n", wish="reform", signed=line))

    def amend(self, order: AmendmentOrder, key: Identity = OWNER) -> str:
        return self.admin.handle(Order(run=RUN, nonce="n", wish="amend", signed=seal_amendment(order, key)))

    def refusal_code(self, order: AmendmentOrder, key: Identity = OWNER) -> str:
        """Assert that the owner is shown the core's reason for refusing an amendment, and return its code."""
        reason = self.core.why_not_amend(AmendmentAsked(order, key.peer_id, seal_amendment(order, key)))
        with pytest.raises(RefusedError) as refusal:
            self.amend(order, key)
        assert str(refusal.value) == f"amendment {order.number} is refused: {text_of(reason)}"
        return code_of(reason)

    def amendment(self, number: int = 1, **changed: Any) -> AmendmentOrder:
        branch = self.core.ledger.branch
        plain = AmendmentOrder(run=RUN, branch=branch, number=number, changes=Changes(eta=0.5))
        return replace(plain, **changed)

    def refuses(self, reason: str, signed: Signed | str, kind: type[GeoDilocoError] = RefusedError) -> None:
        """Assert that a reform is refused and changes nothing."""
        before = self.core.election.head, len(self.fed), len(self.notes)
        with pytest.raises(kind, match=reason):
            self.reform(signed)
        assert (self.core.election.head, len(self.fed), len(self.notes)) == before


@pytest.fixture
def it(tmp_path: Path) -> Iterator[OwnerPeer]:
    made = OwnerPeer(tmp_path)
    yield made
    made.copy.close()


def reform_entry(it: OwnerPeer, after: int = 2, lineage: int = 1, **header: Any) -> Reform:
    fields: dict[str, Any] = {
        "run": RUN,
        "branch": it.chain.branch,
        "term": Term(1),
        "seq": Seq(after + 1),
        "prev": Digest(it.chain.events[after].digest),
    }
    return Reform(header=EntryHeader(**(fields | header)), lineage=lineage, roster=(OWN_SEAT,))


# ---- reform ------------------------------------------------------------------------------------------------------


def test_the_owners_reform_is_accepted(it: OwnerPeer) -> None:
    signed = seal_entry(reform_entry(it), OWNER)
    assert it.reform(signed) == "reform 1 is accepted"
    assert (it.core.election.record.lineage, it.core.election.branch) == (1, signed.digest)
    assert it.notes == ["the run's owner replaced the electors: reform 1"]
    (arrived,) = [event for event in it.fed if isinstance(event, EntryArrived)]
    assert (arrived.digest, arrived.signer) == (signed.digest, OWNER.peer_id)


def test_a_repeated_reform_is_applied_once(it: OwnerPeer) -> None:
    signed = seal_entry(reform_entry(it), OWNER)
    assert it.reform(signed) == it.reform(signed) == "reform 1 is accepted"
    assert len(it.fed) == 1, "the owner's command gives it again until somebody serves"


def test_an_earlier_reform_does_not_replace_a_later_one(it: OwnerPeer) -> None:
    """As replayed by somebody who heard it, or because the owner's command was started twice."""
    first, second = (seal_entry(reform_entry(it, lineage=number), OWNER) for number in (1, 2))
    assert it.reform(second) == "reform 2 is accepted"
    it.reform(first)
    assert (it.core.election.record.lineage, it.core.election.branch) == (2, second.digest)


def test_a_reform_signed_by_a_stranger_is_refused(it: OwnerPeer) -> None:
    it.refuses("not a reform that the run's owner signed", seal_entry(reform_entry(it), STRANGER))


def test_a_reform_signed_by_a_learner_is_refused(it: OwnerPeer) -> None:
    learner = Identity.generate()
    it.serving().join(learner.peer_id)
    it.refuses("not a reform that the run's owner signed", seal_entry(reform_entry(it, after=3), learner))


def test_a_reform_order_with_another_kind_of_entry_is_refused(it: OwnerPeer) -> None:
    """What the owner signs is believed beyond what elections allow, so this is for reforms alone."""
    header = reform_entry(it, after=3).header
    record = Record(header=header, measured_seq=Seq(2), heldout_loss=1.0)
    it.refuses("not a reform that the run's owner signed", seal_entry(record, OWNER))


def test_a_reform_for_another_run_is_refused_whoever_signed_it(it: OwnerPeer) -> None:
    elsewhere = reform_entry(it, run=ELSEWHERE)
    for owner in (OWNER, STRANGER):
        it.refuses(f"an entry of run {ELSEWHERE[:12]}", seal_entry(elsewhere, owner), RemoteProtocolError)


@pytest.mark.parametrize("damage", ["cut", "changed", "empty", "no text"])
def test_a_damaged_reform_is_refused(it: OwnerPeer, damage: str) -> None:
    signed = seal_entry(reform_entry(it), OWNER)
    line = signed.to_line()
    broken = {
        "cut": line[:-40],
        "changed": replace(signed, body=signed.body.replace('"lineage":1', '"lineage":9')).to_line(),
        "empty": "",
        "no text": "\x00\ud7ff" * 9,
    }[damage]
    assert broken != line
    it.refuses("signed line|signature", broken, RemoteProtocolError)


def test_a_reform_with_an_unknown_parent_is_not_reported_as_accepted(it: OwnerPeer) -> None:
    """It is the owner's, so it is asked for; but he reads that it has not come about here."""
    unknown = reform_entry(it, after=2, branch=BranchId("e" * 64), prev=Digest("d" * 64))
    with pytest.raises(RefusedError, match="reform 1 was rejected: see this peer's log"):
        it.reform(seal_entry(unknown, OWNER))
    assert it.core.election.branch == it.chain.branch


@pytest.mark.parametrize("change", [{"roster": ()}, {"roster": (OWN_SEAT, OWN_SEAT)}, {"lineage": 0}])
def test_an_invalid_reform_is_not_reported_as_accepted(it: OwnerPeer, change: dict[str, Any]) -> None:
    entry: Entry = replace(reform_entry(it), **change)
    with pytest.raises(RefusedError, match="was rejected"):
        it.reform(seal_entry(entry, OWNER))
    assert it.core.election.record.lineage == 0


# ---- amend and hand over -----------------------------------------------------------------------------------------


def test_a_peer_that_is_not_the_syncer_declines_orders(it: OwnerPeer) -> None:
    """It may serve soon, or somebody else does: that is no refusal."""
    for order in (
        Order(run=RUN, nonce="n", wish="hand_over"),
        Order(run=RUN, nonce="n", wish="amend", signed=seal_amendment(it.amendment(), OWNER)),
    ):
        with pytest.raises(TransferError, match="this peer is not the syncer now"):
            it.admin.handle(order)
    assert it.fed == [] == it.notes


def test_a_handover_order_passes_its_target_to_the_core(it: OwnerPeer) -> None:
    it.serving()
    to = PeerId("7" * 64)
    assert it.admin.handle(Order(run=RUN, nonce="n", wish="hand_over", to=to)) == "handing over"
    assert it.fed == [HandoverAsked(to)]
    assert it.notes == ["the run's owner requested a handover"]


def test_an_amendment_is_appended_once(it: OwnerPeer) -> None:
    it.serving()
    assert it.amend(it.amendment()) == "amendment 1 is being appended"
    assert [type(event) for event in it.fed] == [AmendmentAsked]
    assert it.core.rules.outer.eta == 0.5
    assert it.amend(it.amendment()) == "amendment 1 is in force"
    assert len(it.fed) == 1 and it.notes == ["the run's owner requested amendment 1"]


@pytest.mark.parametrize(
    ("key", "changed", "code"),
    [
        (STRANGER, {}, Why.AMENDMENT_KEY_WRONG.name),
        (OWNER, {"run": ELSEWHERE}, Why.AMENDMENT_BRANCH_WRONG.name),
        (OWNER, {"branch": BranchId("e" * 64)}, Why.AMENDMENT_BRANCH_WRONG.name),
        (OWNER, {"number": 2}, Why.AMENDMENT_NUMBER_WRONG.name),
        (OWNER, {"changes": Changes()}, Why.AMENDMENT_EMPTY.name),
        (OWNER, {"changes": Changes(eta=0.0)}, Why.ETA_OR_MU_INVALID.name),
    ],
)
def test_an_invalid_amendment_is_refused_with_its_reason(
    it: OwnerPeer, key: Identity, changed: dict[str, Any], code: str
) -> None:
    it.serving()
    assert it.refusal_code(it.amendment(**changed), key) == code
    assert it.fed == [] == it.notes


def test_an_amendment_for_an_abandoned_branch_is_refused(it: OwnerPeer) -> None:
    it.serving()
    before = it.amendment()
    it.reform(seal_entry(reform_entry(it, after=3), OWNER))
    it.pass_time(20_000)
    assert it.core.serves and it.core.ledger.lineage == 1
    assert it.refusal_code(before) == Why.AMENDMENT_BRANCH_WRONG.name
    assert it.amend(it.amendment()) == "amendment 1 is being appended"
