"""Lease rules that whole runs rarely reach: durability, expiry, limits and lies."""

from __future__ import annotations

import json

import pytest

from geo_diloco.manifest import MonoMs, PeerId, RunRules, Seq
from geo_diloco.protocol.messages import Allotment, Lease, ShareCursor, ShareGrant, ShareReport
from geo_diloco.protocol.shares.holder import ShareHolder
from geo_diloco.protocol.shares.table import END, HELD_MAX, ROWS_MAX, LeaseTable
from geo_diloco.protocol.syncer.allocator import IDLE_MS, ShareAllocator
from geo_diloco.protocol.syncer.membership import AWAY_MS, Membership
from geo_diloco.runtime.wire.signed import ENTRY_BYTES_MAX
from geo_diloco.sim.protocol.disk import fake_peer
from geo_diloco.tape.serialization import plain
from tests.support.protocol.chains import ANN, BEN
from tests.support.protocol.single import BOOT, hello


class Term:
    """An allocator and the table that its entries build."""

    def __init__(self, num_shares: int) -> None:
        self.table, self.now, self.entry_bytes = LeaseTable(), MonoMs(0), 0
        self.allocator = ShareAllocator(num_shares, self.table)

    def report(self, peer: PeerId, wanted: int, cursors: dict[int, int] | None = None) -> Term:
        shares = tuple(ShareCursor(*each) for each in (cursors or {}).items())
        self.allocator.report(peer, ShareReport(shares=shares, wanted=wanted), self.now)
        return self

    def grants(self) -> dict[PeerId, dict[int, int]]:
        leases = self.allocator.flush(Seq(5), self.now)
        self.table.apply(leases)
        self.entry_bytes = len(json.dumps(plain(leases)))
        assert self.allocator.durable(Seq(4)) == [], "granted before its entry is durable"
        return {peer: dict(grant.shares) for peer, grant in self.allocator.durable(Seq(5))}


def test_shares_of_a_departed_learner_are_granted_next() -> None:
    term = Term(100)
    term.report(ANN, 2).grants()
    term.report(ANN, 2, {0: END, 1: 7}).allocator.left(ANN, term.now)
    assert term.report(BEN, 2).grants() == {BEN: {1: 7, 2: 0}}


def test_expired_leases_go_last_in_their_epoch() -> None:
    term = Term(4)
    term.report(ANN, 2).grants()
    term.report(ANN, 2, {0: 7}).allocator.disconnected(ANN, term.now)
    term.now = MonoMs(AWAY_MS)
    assert term.report(BEN, 2).grants() == {BEN: {2: 0, 3: 0}}
    assert term.report(BEN, 2, {2: END, 3: END}).grants() == {BEN: {0: 7, 1: 0}}
    assert term.report(ANN, 2, {0: 9}).grants() == {ANN: {4: 0, 5: 0}}


def test_an_idle_learner_is_told_that_its_shares_are_gone() -> None:
    term = Term(4)
    term.report(ANN, 2).grants()
    term.report(BEN, 2).grants()
    assert term.report(BEN, 2, {2: END, 3: END}).grants() == {BEN: {4: 0, 5: 0}}
    term.now = MonoMs(IDLE_MS)
    assert term.report(BEN, 2, {4: END, 5: END}).grants() == {ANN: {}, BEN: {0: 0, 1: 0}}


def test_a_fast_learner_does_not_hoard_a_small_corpus() -> None:
    assert len(Term(40).report(ANN, HELD_MAX).grants()[ANN]) == 20


def test_a_liar_cannot_move_foreign_cursors_or_rewind_its_own() -> None:
    term = Term(4096)
    term.report(ANN, 2).grants()
    assert len(term.report(BEN, 2**53).grants()[BEN]) == HELD_MAX
    term.report(BEN, 2, {2: 9}).grants()
    before = term.table.copy()
    term.report(BEN, 2**53, {0: END, 1: 5, 2: 3, 1000: END, 2**53: 1}).grants()
    assert term.table == before
    term.table.apply([Lease(BEN, (ShareCursor(2**53, 0),))])
    assert term.table == before


def test_many_identities_cannot_overfill_the_table_or_an_entry() -> None:
    term = Term(100_000)
    for i in range(500):
        term.report(fake_peer(str(i)), HELD_MAX)
    assert all(term.grants().values())
    assert len(term.table.cursors) == ROWS_MAX and term.entry_bytes < ENTRY_BYTES_MAX // 4


def test_a_thousand_learners_get_distinct_shares_from_a_small_table() -> None:
    term, seen = Term(4096), []
    held: dict[PeerId, dict[int, int]] = {fake_peer(str(i)): {} for i in range(1000)}
    for _ in range(10):
        for peer, shares in held.items():
            term.report(peer, 2, dict.fromkeys(shares, END))
        held = term.grants()
        seen += [number for shares in held.values() for number in shares]
        assert len(term.table.cursors) == 2000 and term.entry_bytes < 200_000
    assert sorted(seen) == list(range(20_000))


@pytest.mark.parametrize(("shares", "seconds"), [(4096, 300), (256, 60)])
def test_a_learner_requests_minutes_of_a_large_corpus(shares: int, seconds: int) -> None:
    holder = ShareHolder(RunRules(leased_shares=shares))
    holder.granted(ShareGrant(seq=Seq(1), shares=tuple(ShareCursor(number, 0) for number in range(100))))
    for number in range(100):
        holder.read((ShareCursor(number, END),), MonoMs(10_000 * number))
    assert holder.take_report().wanted == 3 + seconds // 10


def test_restored_shares_are_not_readable_until_granted() -> None:
    holder = ShareHolder(RunRules())
    holder.restore((ShareCursor(0, END), ShareCursor(1, 9), ShareCursor(2, 4)))
    assert holder.readable() == ()
    holder.granted(ShareGrant(seq=Seq(8), shares=(ShareCursor(0, 3), ShareCursor(1, 0))))
    holder.granted(ShareGrant(seq=Seq(7), shares=(ShareCursor(2, 0),)))
    assert holder.readable() == ((1, 9),)


def test_without_leases_an_outdated_claim_gets_another_share() -> None:
    membership = Membership(4, checks_claims=True)
    for peer, cursor, share in ((ANN, 900, 2), (BEN, 100, 0)):
        claim = Allotment(share=2, num_shares=4, cursor=cursor, pass_number=0)
        assert membership.hello(peer, BOOT, hello(holds=claim), MonoMs(0)).allotment.share == share
