"""A book adds the ledger's totals up by person, exactly, and nobody can change another's record."""

import asyncio
import random
from collections import Counter
from dataclasses import replace

import pytest

from geo_diloco.errors import ConfigError, RemoteProtocolError
from geo_diloco.manifest import RunManifest
from geo_diloco.node.folder.credit import CHANGE_MS, WAITING_MAX, CreditBook
from geo_diloco.node.folder.person import person_in, person_key_path
from geo_diloco.node.services.credit import PeopleCopier
from geo_diloco.protocol.chain import ledger as ledgers
from geo_diloco.protocol.chain.base import base_of, ledger_from
from geo_diloco.runtime.storage import people as storage
from geo_diloco.runtime.wire import signed
from geo_diloco.runtime.wire.credit import HiddenNames, PeopleExchange, PersonClaim, clean_name
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.status import ContributorInfo, LearnerInfo, RunStatus, SiteCurve, StandingInfo
from geo_diloco.sim.protocol.disk import fake_peer
from tests.support.protocol.chains import ANN, BEN, CYD, ChainBuilder, participant

OWNER, ALICE, EVE = (Identity.generate() for _ in range(3))
MANIFEST = RunManifest(founder=OWNER.peer_id)
RUN = MANIFEST.run_id()


class Server:
    def __init__(self, folder):
        folder.mkdir(exist_ok=True)
        self.book = CreditBook(folder, MANIFEST)
        self.chain = ChainBuilder.opened((101, 300))
        self.ledger = self.chain.ledger()
        self.now_ms = 0

    def commit(self, fragment, tokens):
        step = len(self.chain.events)
        rows = [participant(peer, self.chain.bases[fragment], 0, step, step + 1, n) for peer, n in tokens.items()]
        event = self.chain.commit(fragment, *rows)
        self.ledger.apply(event.entry, event.digest)
        self.book.follow(self.ledger)
        self.book.settle(self.now_ms)

    def sweep(self, tokens):
        self.commit(0, tokens)
        self.commit(1, tokens)

    def claim(self, machine, person, name=""):
        self.now_ms += CHANGE_MS + 1
        self.book.claim(machine, PersonClaim.signed(person, name, run=RUN, machine=machine), self.now_ms)
        self.book.settle(self.now_ms)

    def hide(self, *ids):
        self.book.hidden.offer(HiddenNames(serial=self.book.hidden.serial + 1, ids=[*ids]).signed(OWNER, run=RUN))


def id_of(person):
    return person.peer_id[:12]


@pytest.fixture
def server(tmp_path):
    return Server(tmp_path / "server")


@pytest.mark.parametrize("seed", range(3))
def test_the_sum_is_exact_through_evictions_bases_and_rollbacks(server, monkeypatch, seed):
    monkeypatch.setattr(ledgers, "CONTRIBUTORS_MAX", 6)
    monkeypatch.setattr(signed, "FORMER_PAGE_CHARACTERS", 500)
    choose, weighted = random.Random(seed), Counter()
    peers = [fake_peer(f"volunteer {n}") for n in range(40)]
    for n in range(120):
        tokens = {peer: choose.choice((3, 7, 50)) for peer in choose.sample(peers, 4)}
        server.commit(n % 2, tokens)
        weighted.update({peer[:12]: count * (101, 300)[n % 2] for peer, count in tokens.items()})
        people = server.book.people()
        assert sum(each.tokens for each in people) == server.book.info().tokens == server.ledger.tokens_total()
        assert len(people) == len(weighted) and all(abs(401 * each.tokens - weighted[each.id]) < 401 for each in people)
        if n % 25 == 0:
            base = base_of(server.ledger, staleness_max=2)
            opened = signed.open_base(signed.seal_base(base, OWNER), RUN, signed.seal_former(base, OWNER))
            server.ledger = ledger_from(opened, gain_max=0, only=None)
        if n == 60:
            earlier = server.ledger.copy(), people
    server.book.follow(earlier[0])
    assert server.book.people() == earlier[1]


def test_a_base_keeps_its_released_form_and_its_pages_are_checked(server, monkeypatch):
    monkeypatch.setattr(signed, "FORMER_PAGE_CHARACTERS", 100)
    server.sweep({ANN: 5, BEN: 7, CYD: 9})
    base = base_of(server.ledger, staleness_max=2)
    sealed, pages = signed.seal_base(base, OWNER), signed.seal_former(base, OWNER)
    assert "former" not in sealed.body and len(pages) == 3
    assert ledger_from(signed.open_base(sealed, RUN), gain_max=0, only=None).exact == server.ledger.exact
    malformed = signed.seal_former(replace(base, former="x,1,1\n"), OWNER)
    for wrong in (pages[:2], pages[::-1], signed.seal_former(base, EVE), malformed):
        with pytest.raises(RemoteProtocolError, match="former contributors"):
            signed.open_base(sealed, RUN, wrong)


def test_machines_add_up_and_a_name_gives_no_right_to_a_record(server):
    server.claim(ANN, ALICE, "Alice")
    server.claim(BEN, ALICE)
    server.claim(CYD, EVE, "Alice")
    server.sweep({ANN: 10, BEN: 20, CYD: 5})
    assert server.book.people() == [(id_of(ALICE), "Alice", 30, 2), (id_of(EVE), "Alice", 5, 1)]
    server.claim(BEN, ALICE, "Alice B")
    server.claim(ANN, ALICE, "Alice")  # its claim is repeated every minute
    own = server.book.own_credit(ANN, server.ledger)
    assert (own.name, own.tokens, own.machine_tokens, own.rank, own.people) == ("Alice B", 30, 10, 1, 2)
    server.claim(CYD, ALICE)
    assert server.book.people() == [(id_of(ALICE), "Alice B", 35, 3)]


def test_a_claim_holds_only_for_its_machine_run_and_name():
    claim = PersonClaim.signed(ALICE, "Alice", run=RUN, machine=ANN)
    assert PersonClaim.parse(claim.to_bytes()).is_for(run=RUN, machine=ANN)
    assert not claim.is_for(run=RUN, machine=BEN) and not claim.is_for(run="0" * 40, machine=ANN)
    assert not claim.model_copy(update={"name": "Eve"}).is_for(run=RUN, machine=ANN)


def test_claims_without_work_are_bounded_and_not_kept(server):
    claim = PersonClaim.signed(EVE, "spam", run=RUN, machine=ANN)
    for n in range(WAITING_MAX + 10):
        server.book.claim(f"{n:064x}", claim, 0)
    server.book.settle(0)
    assert len(server.book._waiting) == WAITING_MAX and not server.book.owners.by_machine and not server.book.people()


@pytest.mark.parametrize(
    ("given", "cleaned"),
    [
        ("  Zoë\tvan\nDam ", "Zoë van Dam"),
        ("\u202eevil\u2066\x1b[0m\x00\udc80", "evil[0m"),
        ("\u200b\u3164\u2800", ""),
        ("x" + "\u0489" * 50, "x\u0489\u0489"),
        ("e\u200b\u0301", "é"),
        ("名" * 500, "名" * 64),
    ],
)
def test_names_are_cleaned_alike_by_learner_and_server(given, cleaned):
    claim = PersonClaim.parse(PersonClaim.signed(ALICE, given, run=RUN, machine=ANN).to_bytes())
    assert claim.name == cleaned == clean_name(cleaned) and claim.is_for(run=RUN, machine=ANN)


def test_a_hidden_name_leaves_the_whole_status_until_it_is_shown(server):
    server.claim(ANN, ALICE, "Rude")
    server.sweep({ANN: 10, BEN: 5})
    status = RunStatus(
        learners=[LearnerInfo(peer=ANN, host="Rude (cpu)"), LearnerInfo(peer=BEN, host="bens-laptop (cpu)")],
        contributors=[ContributorInfo(peer=ANN)],
        standings=[StandingInfo(peer=ANN, host="Rude")],
        sites=[SiteCurve(peer=ANN, name="Rude")],
        names={ANN: "Rude", CYD: "Rude"},
        machines={CYD: ANN[:32]},
    )
    shown = server.book.in_status(status)
    assert [each.public_name for each in shown.learners] == ["Rude", ""]
    assert [each.name for each in shown.credit.leaders] == ["Rude", ""]
    server.hide(id_of(ALICE))
    server.claim(ANN, EVE, "Rude")
    hidden = server.book.in_status(status)
    assert "Rude" not in hidden.model_dump_json() and hidden.credit.leaders[0].tokens == 10
    assert hidden.learners[1] == shown.learners[1]
    with pytest.raises(RemoteProtocolError, match="owner's signature"):
        server.book.exchange(PeopleExchange(hidden=HiddenNames(serial=9).signed(EVE, run=RUN)))
    server.hide()
    assert server.book.in_status(status) == shown


def test_servers_copy_in_both_directions_and_a_torn_file_loses_one_line(tmp_path, server):
    other = Server(tmp_path / "other")
    for each, machine, person in ((server, ANN, ALICE), (other, BEN, EVE)):
        each.claim(machine, person, id_of(person))
        each.sweep({ANN: 10, BEN: 5})
    other.hide(id_of(EVE))

    async def send(request):
        return PeopleExchange.parse(server.book.exchange(PeopleExchange.parse(request.to_bytes())).to_bytes())

    asyncio.run(PeopleCopier(other.book).copy(send))
    expected = [(id_of(ALICE), id_of(ALICE), 10, 1), (id_of(EVE), "", 5, 1)]
    assert server.book.people() == other.book.people() == expected
    server.book.owners.take_write()()
    server.book.hidden.sync()
    with (tmp_path / "server" / storage.PEOPLE_FILE).open("a") as file:
        file.write('\n["torn')
    server.claim(ANN, ALICE, "Alice")
    server.book.owners.take_write()()
    restarted = CreditBook(tmp_path / "server", MANIFEST)
    restarted.follow(server.ledger)
    assert restarted.people() == [(id_of(ALICE), "Alice", 10, 1), expected[1]]


def test_a_persons_key_is_made_once_and_can_be_carried_in_a_variable(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "first"))
    person = person_in(RUN).peer_id
    assert person_in(RUN).peer_id == person != person_in("0" * 40).peer_id
    monkeypatch.setenv("GEO_DILOCO_PERSON_KEY", person_key_path().read_text())
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "second"))
    assert person_in(RUN).peer_id == person and not person_key_path().exists()
    monkeypatch.setenv("GEO_DILOCO_PERSON_KEY", "my-secret")
    with pytest.raises(ConfigError, match="GEO_DILOCO_PERSON_KEY is not a person's key") as error:
        person_in(RUN)
    assert "my-secret" not in str(error.value)
