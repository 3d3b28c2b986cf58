"""The owner's commands verify a peer's claim to be the syncer against the chain and the peer's key."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from geo_diloco.common.wording import text_of
from geo_diloco.errors import RefusedError, RemoteProtocolError, TransferError
from geo_diloco.manifest import BootId, Digest, PeerId, RunManifest, Seq, Term
from geo_diloco.node import search
from geo_diloco.protocol.ballots import Rank
from geo_diloco.protocol.messages import Reform
from geo_diloco.protocol.reasons import Why
from geo_diloco.runtime.net.control import greeting
from geo_diloco.runtime.server import app
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.signed import Signed, open_entry
from geo_diloco.runtime.wire.status import ElectionInfo, RunStatus
from geo_diloco.runtime.wire.urls import address_from_url, public_url
from geo_diloco.tools.admin import owner
from geo_diloco.tools.admin import reform as reforming
from geo_diloco.tools.admin.locate import LocatedPeer
from geo_diloco.tools.admin.owner import ClaimError, KeyNotProven, OwnedRun, VerifyingFinder, check_head, check_syncer
from geo_diloco.tools.admin.reform import LiveElector, PeerReport, ReformPlan
from tests.support.runtime.samples import RUN, RememberingPort, Served, served
from tests.support.runtime.signed_chain import (
    BOOTS,
    FOUNDER,
    LIAR,
    SECOND,
    THIRD,
    Chain,
    handed_over,
    proof,
    reformed,
    seat,
)

pytestmark = pytest.mark.usefixtures("virtual_time")

INVITE = Invite(run=RUN, bootstraps=("/ip4/127.0.0.1/tcp/1/p2p/Qm1",))
OWNED = OwnedRun(invite=INVITE, identity=FOUNDER, local_url="")


def serving(identity: Identity) -> Chain:
    """Return a chain in which the peer becomes an elector and is then elected."""
    BOOTS[identity.peer_id] = BootId("f" * 16)
    chain = Chain().found().open(1, FOUNDER, (FOUNDER,)).roster(1, FOUNDER, FOUNDER, identity, THIRD)
    return chain.open(2, identity, (identity, THIRD))


def with_peer(folder: Path, go: Callable[[Served], Awaitable[None]]) -> None:
    """Run `go` against a real server whose chain names it as the syncer."""

    async def scenario() -> None:
        port = RememberingPort()
        async with asyncio.timeout(120), served(BlobStore(folder), port) as it:
            port.entries = proof(serving(it.identity))
            await go(it)

    asyncio.run(scenario())


async def check(it: Served, peer: PeerId | None = None, invite: Invite = INVITE) -> None:
    await check_syncer(it.session, it.url, peer or it.identity.peer_id, invite=invite, founder=FOUNDER.peer_id)


def test_elected_syncer_passes_the_check(tmp_path: Path) -> None:
    async def go(it: Served) -> None:
        await check(it)
        assert not it.port.links, "the check takes no peer's place"

    with_peer(tmp_path, go)


def test_unelected_peer_is_contradicted_by_its_own_chain(tmp_path: Path) -> None:
    async def go(it: Served) -> None:
        it.port.entries = proof(handed_over())
        with pytest.raises(RemoteProtocolError, match=f"is the syncer, but its chain names {SECOND.peer_id[:8]}"):
            await check(it)
        it.port.entries = proof(Chain().found())
        with pytest.raises(RemoteProtocolError, match="is the syncer, but its chain names nobody"):
            await check(it)

    with_peer(tmp_path, go)


def test_syncer_of_an_earlier_term_is_rejected(tmp_path: Path) -> None:
    async def go(it: Served) -> None:
        it.port.entries = proof(serving(it.identity).open(3, THIRD, (FOUNDER, THIRD)))
        with pytest.raises(RemoteProtocolError, match=f"names {THIRD.peer_id[:8]}"):
            await check(it)

    with_peer(tmp_path, go)


def test_chain_without_valid_votes_is_rejected(tmp_path: Path) -> None:
    async def go(it: Served) -> None:
        BOOTS[it.identity.peer_id] = BootId("f" * 16)
        it.port.entries = proof(Chain().found().open(1, it.identity, (it.identity,)))
        with pytest.raises(RemoteProtocolError, match="not proven"):
            await check(it)
        it.port.entries = proof(Chain().found(it.identity).open(1, it.identity, (it.identity,)))
        with pytest.raises(RemoteProtocolError, match="founder's `found`"):
            await check(it)

    with_peer(tmp_path, go)


def test_missing_proof_is_a_transfer_error(tmp_path: Path) -> None:
    """A peer that is still reading its chain has no proof yet."""

    async def go(it: Served) -> None:
        it.port.entries = []
        with pytest.raises(TransferError, match="no election proof"):
            await check(it)

    with_peer(tmp_path, go)


def test_impostor_with_a_valid_chain_fails_the_key_check(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Anyone can serve a copy of a valid chain."""

    async def go(it: Served) -> None:
        it.port.entries = proof(handed_over())
        with pytest.raises(KeyNotProven, match=f"is another peer than {SECOND.peer_id[:8]}"):
            await check(it, SECOND.peer_id)
        it.url = public_url(it.url)  # unpinned, as behind a reverse proxy
        with pytest.raises(RemoteProtocolError, match=f"is another peer than {SECOND.peer_id[:8]}"):
            await check(it, SECOND.peer_id)
        monkeypatch.setattr(app, "greeting", lambda *args: greeting(*args).replace(it.identity.peer_id, SECOND.peer_id))
        with pytest.raises(RemoteProtocolError, match="did not prove its identity"):
            await check(it, SECOND.peer_id)

    with_peer(tmp_path, go)


# ---- heads


def rank_of(chain: Chain, lineage: int = 0) -> Rank:
    header = open_entry(chain.entries[-1]).header
    return Rank(lineage, header.term, header.seq)


def test_head_is_accepted_only_if_an_elected_syncer_signed_it(tmp_path: Path) -> None:
    async def check_served_head(
        it: Served, chain: Chain, durable: int, *more: Signed, gone: int = 0, rank: Rank | None = None
    ) -> None:
        it.port.entries = [*chain.entries[: len(chain.entries) - gone], *more]
        shown = proof(chain)[:durable]
        it.port.proof = lambda first, limit: shown[first : first + limit]  # type: ignore[method-assign]
        signed, rank = chain.entries[-1], rank or rank_of(chain)
        await check_head(it.session, it.url, signed, rank, run=RUN, founder=FOUNDER.peer_id)

    async def go(it: Served) -> None:
        await check_served_head(it, handed_over().record(2, SECOND), 4)
        await check_served_head(it, handed_over().record(2, SECOND), 2)  # the newest terms are not durable there
        await check_served_head(it, reformed(), 4, rank=rank_of(reformed(), 1))
        await check_served_head(it, handed_over(), 3)  # the head itself is not durable
        later = handed_over().record(2, SECOND).open(3, LIAR, (SECOND,))
        await check_served_head(it, handed_over().record(2, SECOND), 2, later.entries[-1])  # later entries are ignored
        with pytest.raises(TransferError, match="did not provide entry 3"):
            await check_served_head(it, handed_over().record(2, SECOND), 3, gone=2)
        with pytest.raises(RemoteProtocolError, match="did not sign"):
            await check_served_head(it, handed_over().record(2, LIAR), 4)
        with pytest.raises(RemoteProtocolError, match=text_of(Why.OPEN_LACKS_VOTES(3, 1, 2))):
            await check_served_head(it, handed_over().open(3, LIAR, (SECOND,)).record(3, LIAR), 4)

    with_peer(tmp_path, go)


# ---- the owner's commands


def test_false_claim_of_a_higher_term_does_not_hide_the_syncer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    manifest = replace(RunManifest(nonce="00" * 16), founder=FOUNDER.peer_id)
    monkeypatch.setattr(owner, "manifest_from_bytes", lambda canonical: manifest)
    monkeypatch.setattr(owner, "_checked_status", lambda raw, url: RunStatus.parse(raw))

    async def go(it: Served) -> None:
        async with served(BlobStore(tmp_path / "liar"), RememberingPort()) as liar:
            liar.port.entries = it.port.entries
            liar.port.more_status = {"peer": liar.identity.peer_id, "term": 1 << 50, "branch": "b"}
            it.port.more_status = {"peer": it.identity.peer_id, "term": 2, "branch": "b"}
            finder = VerifyingFinder(OwnedRun(invite=INVITE, identity=FOUNDER, local_url=liar.url), it.session)
            assert await finder.syncer() is None
            assert "is the syncer, but its chain names" in finder.why_not
            finder.learn(address_from_url(it.url))
            assert (found := await finder.syncer()) is not None and found.url == it.url
            it.port.entries = []
            assert await finder.claim_error(found) is None, "a verified claim is cached"
            assert await finder.syncer() is not None

    with_peer(tmp_path, go)


def test_syncer_at_its_connection_limit_is_accepted_on_its_chain(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Strangers can use up the control connections, which the owner's orders do not need."""
    manifest = replace(RunManifest(nonce="00" * 16), founder=FOUNDER.peer_id)
    monkeypatch.setattr(owner, "manifest_from_bytes", lambda canonical: manifest)
    monkeypatch.setattr(owner, "_checked_status", lambda raw, url: RunStatus.parse(raw))

    async def go(it: Served) -> None:
        it.port.more_status = {"peer": it.identity.peer_id, "term": 2, "branch": "b"}
        finder = VerifyingFinder(OwnedRun(invite=INVITE, identity=FOUNDER, local_url=it.url), it.session)
        with monkeypatch.context() as full:
            full.setattr(app, "LINKS_MAX", 0)
            assert (found := await finder.syncer()) is not None and found.url == it.url
            assert isinstance(claim_error := await finder.claim_error(found), KeyNotProven)
            assert "is busy" in str(claim_error) and "503," not in str(claim_error)
        it.port.entries = []
        finder._checked.clear()
        assert await finder.syncer() is None, "the status alone is not enough"

    with_peer(tmp_path, go)


class FakeFinder:
    """A fake finder that returns a preset claim error for each URL."""

    def __init__(self, **errors: ClaimError | None) -> None:
        self.errors = errors
        self.session = self.why_not = ""
        self.scaled = self.request_s = float

    async def claim_error(self, found: LocatedPeer) -> ClaimError | None:
        return self.errors[found.url]


def claim(
    lease_ms: int = 4000, peer: str = "a" * 64, digest: str = "d" * 64, rank: tuple[int, int, int] = (0, 2, 3)
) -> PeerReport:
    own = {"peer": peer, "enrolment": "e", "host": "h", "address": "", "here": True}
    election = ElectionInfo(
        lease_ms=lease_ms, roster=[peer], electors=[own], seat=own, offers=[], held=rank, best=(*rank, digest)
    )
    return PeerReport(url="u", status=RunStatus(role="syncer", peer=peer), election=election)


def test_only_an_uncontradicted_syncer_makes_a_reform_unnecessary() -> None:
    def describe(claim_error: ClaimError | None, **of: Any) -> str:
        finder: Any = FakeFinder(u=claim_error)
        return asyncio.run(reforming._describe_syncer(finder, {"u": claim(**of)}))

    assert describe(None) == "aaaaaaaa serves the run, and 1 of 1 electors answer it, a majority"
    assert describe(None, lease_ms=0) == ""
    assert describe(RemoteProtocolError("no")) == "" == describe(RefusedError("another run"))
    assert describe(TransferError("u: refused")).endswith(
        "answer it, a majority; this claim could not be verified (u: refused)"
    )


def verified_reports(monkeypatch: pytest.MonkeyPatch, finder: Any, **statuses: PeerReport) -> dict[str, Any]:
    """Verify the reports. Every peer serves the chain of `handed_over`, except "forger", "gone" and "silent"."""
    monkeypatch.setattr(reforming, "RECHECK_S", 0.0)
    entries = handed_over().entries

    async def fetch_entries(session: Any, url: str, from_seq: int, *, limit: int = 256) -> list[Signed]:
        return [] if url == "gone" else entries[from_seq : from_seq + limit]

    async def fetch_proof(session: Any, url: str, **options: Any) -> list[Signed]:
        if url == "silent":
            raise TransferError("no answer")
        return entries[1:] if url == "forger" else entries[:2]

    monkeypatch.setattr(owner, "fetch_entries", fetch_entries)
    monkeypatch.setattr(search, "fetch_proof", fetch_proof)
    monkeypatch.setattr(reforming, "fetch_entries", fetch_entries)
    return asyncio.run(
        reforming._verified_reports(finder, OWNED, {url: replace(each, url=url) for url, each in statuses.items()})
    )


def test_peer_whose_chain_contradicts_its_status_is_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    head = handed_over().entries[-1].digest
    statuses = {
        "honest": claim(0, digest=head),
        "forger": claim(0, digest=head),
        "moved": claim(0, digest=Digest("9" * 64)),
        "gone": claim(0, digest=head),
        "silent": claim(0, digest=head),
        "liar": claim(digest=head),
        "unclear": claim(digest=head),
    }
    finder: Any = FakeFinder(liar=RemoteProtocolError("it does not serve"), unclear=TransferError("busy"))
    found = verified_reports(monkeypatch, finder, **statuses)
    assert set(statuses) - set(found) == {"forger", "liar"}
    assert "liar is left out: peer unknown: it does not serve" in finder.why_not


@pytest.mark.parametrize("rank", [(1, 2, 3), (0, 3, 3), (0, 1, 3)])
def test_peer_that_misreports_the_rank_of_its_head_is_left_out(
    monkeypatch: pytest.MonkeyPatch, rank: tuple[int, int, int]
) -> None:
    """A reform continues from the highest-ranked head, and discards all later entries."""
    head = handed_over().entries[-1].digest
    liar = claim(0, digest=head, rank=rank)
    finder: Any = FakeFinder()
    assert list(verified_reports(monkeypatch, finder, honest=claim(0, digest=head), liar=liar)) == ["honest"]
    assert "but its entry is at reform 0, term 2, seq 3" in finder.why_not


def test_roster_comes_from_the_chain_and_not_from_the_status(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a made-up roster, a peer could make any majority seem online or lost."""
    head = handed_over().entries[-1].digest
    finder: Any = FakeFinder()
    found = verified_reports(monkeypatch, finder, liar=claim(0, digest=head), silent=claim(0, digest=head))
    assert found["liar"].election.roster == [FOUNDER.peer_id, SECOND.peer_id, THIRD.peer_id]
    assert found["silent"].election.roster == ["a" * 64]


def test_failed_check_is_repeated_because_the_chain_may_have_grown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reforming, "RECHECK_S", 0.0)
    answers: list[list[str] | None] = []

    async def roster_shown(finder: Any, run: Any, url: str, best: Any) -> dict[str, str] | None:
        answers.append(None)
        if len(answers) == 1:
            raise RemoteProtocolError("not proven")
        return None

    monkeypatch.setattr(reforming, "_verified_roster", roster_shown)
    finder: Any = FakeFinder()
    status = claim(0)
    found: Any = asyncio.run(reforming._verify_report(finder, OWNED, "u", status))
    assert found == status, "an unverifiable report is kept unchanged"
    assert len(answers) == 2


def test_reform_is_signed_only_on_a_verified_parent_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    head = handed_over().entries[-1].digest
    finder: Any = FakeFinder()
    verified_reports(monkeypatch, finder)

    def signed(rank: Rank, *urls: str) -> Signed:
        roster = tuple(LiveElector(elector=seat(THIRD), held=rank, url=url, head=(rank, head)) for url in urls)
        intended = ReformPlan(parent=(rank, head), lineage=1, roster=roster, gone=(), num_old=3)
        return asyncio.run(reforming._sign_reform(finder, OWNED, intended))

    rank = Rank(0, Term(2), Seq(3))
    reform = open_entry(signed(rank, "gone", "forger", "honest"))
    assert isinstance(reform, Reform) and (reform.header.prev, reform.header.seq) == (head, 4)
    for wrong, url in ((rank._replace(lineage=1), "honest"), (rank, "forger"), (rank, "gone")):
        with pytest.raises(
            TransferError, match=r"could not verify that entry 3 belongs to this run: .*--electors may name"
        ):
            signed(wrong, url)


def test_a_search_reports_a_refusal_without_its_http_status(tmp_path: Path) -> None:
    async def go(it: Served) -> None:
        finder = VerifyingFinder(OwnedRun(invite=INVITE, identity=FOUNDER, local_url=f"{it.url}/other"), it.session)
        assert await finder.syncer() is None
        assert "refused the request" in finder.why_nobody and " 404 " not in finder.why_nobody

    with_peer(tmp_path, go)
