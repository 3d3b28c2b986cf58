"""Add up the ledger's totals by person, and put them into a status."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from geo_diloco.common.peer_names import MACHINE_CHARACTERS
from geo_diloco.common.tables import put_newest
from geo_diloco.manifest import FragmentId, PeerId, RunManifest
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.protocol.chain.former import ExactWork, FormerContributors
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.runtime.storage.people import HiddenStore, OwnerLog
from geo_diloco.runtime.wire.credit import (
    ID_CHARACTERS,
    PERSON_CHARACTERS,
    MachineOwner,
    OwnCredit,
    PeopleExchange,
    PersonClaim,
    PersonRow,
)
from geo_diloco.runtime.wire.status import CreditInfo, LearnerInfo, PersonInfo, RunStatus

LEADERS_SHOWN = 100
WAITING_MAX = 4096
CHANGE_MS = 5000
"""The least time between two changes of a machine's owner or name."""


class _Ranking:
    """Whole tokens for each person. Those with the largest remainders are rounded up, so that the sum is the run's."""

    def __init__(self, weighted: dict[str, int], size: int) -> None:
        self.total = sum(weighted.values()) // size
        self.tokens = {person: each // size for person, each in weighted.items()}
        if missing := self.total - sum(self.tokens.values()):
            least = sorted(each % size for each in weighted.values())[-missing]
            above = [person for person, each in weighted.items() if each % size > least]
            tied = sorted(person for person, each in weighted.items() if each % size == least)
            for person in (*above, *tied[: missing - len(above)]):
                self.tokens[person] += 1
        self._ascending = sorted(self.tokens.values())
        self.leaders = self.first(LEADERS_SHOWN)

    def first(self, count: int) -> list[str]:
        least = min(self._ascending[-count:], default=0)
        best = sorted((-tokens, person) for person, tokens in self.tokens.items() if tokens >= least)
        return [person for _, person in best[:count]]

    def rank_of(self, tokens: int) -> int:
        """People with equal tokens share a rank."""
        return 1 + len(self._ascending) - bisect_right(self._ascending, tokens)


class CreditBook:
    """Follows a ledger by its differences, and ranks the people when a reader asks.

    A machine that nobody has claimed is a person of its own.
    """

    def __init__(self, folder: Path, manifest: RunManifest) -> None:
        self.owners = OwnerLog(folder)
        self.hidden = HiddenStore(folder, run=manifest.run_id(), owner=manifest.founder)
        self._waiting: dict[PeerId, MachineOwner] = {}
        """The claims that `settle` has yet to take. Keys cost nothing, so only a machine with merged work is kept."""
        self._head = ""
        self._recent: dict[PeerId, ExactWork] = {}
        self._former = FormerContributors()
        self._size = 1
        self._weighted: dict[str, int] = {}
        """Each person's tokens times `_size`, which is that of the model."""
        self._more_machines: Counter[str] = Counter()
        """For the people with several machines, how many they have beyond the first."""
        self._named: dict[str, MachineOwner] = {}
        """Each person's newest claim with a name."""
        self._cached: _Ranking | None = None
        for owner in self.owners.by_machine.values():
            self._take_name(owner)

    # ---- totals

    def follow(self, ledger: Ledger) -> None:
        """Take the ledger's totals, whether it has advanced, skipped ahead or been rolled back."""
        if ledger.head_digest == self._head:
            return
        for row in self._former.rows_not_in(ledger.former):
            self._remove(row)
        for peer, row in self._recent.items():
            if ledger.exact.get(peer) != row:
                self._remove(row)
        for row in ledger.former.rows_not_in(self._former):
            self._add(row)
        for peer, row in ledger.exact.items():
            if self._recent.get(peer) != row:
                self._add(row)
        self._head = ledger.head_digest
        self._size = max(1, sum(ledger.num_elements))
        self._recent = dict(ledger.exact)
        self._former = ledger.former.copy()

    def _add(self, row: ExactWork) -> None:
        person = self._credited_to(row.peer)
        if person in self._weighted:
            self._more_machines[person] += 1
        self._weighted[person] = self._weighted.get(person, 0) + row.weighted
        self._cached = None

    def _remove(self, row: ExactWork) -> None:
        person = self._credited_to(row.peer)
        if self._more_machines[person]:
            self._more_machines[person] -= 1
            self._weighted[person] -= row.weighted
        else:
            del self._weighted[person]
        self._cached = None

    @property
    def _ranking(self) -> _Ranking:
        if self._cached is None:
            self._cached = _Ranking(self._weighted, self._size)
        return self._cached

    def _work_of(self, machine: str) -> ExactWork | None:
        return self._recent.get(PeerId(machine)) or self._former.get(PeerId(machine))

    # ---- owners

    def claim(self, machine: PeerId, claim: PersonClaim, now_ms: int) -> None:
        """Take a verified claim. A hidden person's machine stays theirs, or a new key would bring the name back."""
        person = claim.key[:PERSON_CHARACTERS]
        old = self.owners.by_machine.get(machine)
        is_same_person = old is not None and old.person == person
        is_known = old is not None and is_same_person and claim.name in ("", old.name)
        if is_known or (not is_same_person and self._is_hidden(self._credited_to(machine))):
            self._waiting.pop(machine, None)
        else:
            put_newest(self._waiting, machine, MachineOwner(machine, person, claim.name, now_ms), WAITING_MAX)

    def settle(self, now_ms: int) -> None:
        """Keep the claims of the machines whose work has been merged."""
        for machine in self._waiting.keys() & self._recent.keys():
            owner = self._waiting[machine]
            old = self.owners.by_machine.get(machine)
            if old is None or not 0 <= now_ms - old.since_ms < CHANGE_MS:
                replaced = [each.since_ms + 1 for each in (old, self._named.get(owner.person)) if each is not None]
                self.take_owners([owner._replace(since_ms=max([now_ms, *replaced]))])
                del self._waiting[machine]

    def take_owners(self, owners: Iterable[MachineOwner]) -> None:
        for owner in owners:
            if owner == self.owners.by_machine.get(owner.machine):
                continue
            work = self._work_of(owner.machine)
            if work is not None:
                self._remove(work)
            if self.owners.put(owner):
                self._take_name(owner)
            if work is not None:
                self._add(work)

    def _take_name(self, owner: MachineOwner) -> None:
        old = self._named.get(owner.person)
        if owner.name and (old is None or (old.since_ms, old) < (owner.since_ms, owner)):
            self._named[owner.person] = owner

    def exchange(self, request: PeopleExchange) -> PeopleExchange:
        """Take what another server or the owner sends, and answer. Raises RemoteProtocolError."""
        self.hidden.offer(request.hidden)
        self.take_owners(request.owners)
        owners, end = ([], 0) if request.wanted is None else self.owners.read(*request.wanted)
        return PeopleExchange.model_construct(
            log=self.owners.name,
            owners=owners,
            end=end,
            hidden_serial=self.hidden.serial,
            hidden=self.hidden.signed if self.hidden.serial > request.hidden_serial else "",
        )

    def _credited_to(self, machine: str) -> str:
        owner = self.owners.by_machine.get(machine)
        return machine[:PERSON_CHARACTERS] if owner is None else owner.person

    def _is_hidden(self, person: str) -> bool:
        return person[:ID_CHARACTERS] in self.hidden.ids

    def _row_of(self, person: str) -> PersonRow:
        named = None if self._is_hidden(person) else self._named.get(person)
        machines = (person in self._weighted) + self._more_machines[person]
        return PersonRow(
            person[:ID_CHARACTERS], named.name if named else "", self._ranking.tokens.get(person, 0), machines
        )

    def _person_of(self, machine: str) -> PersonRow:
        """Return a machine's person. Until its first merge, that is whom it has claimed."""
        waiting = None if self._work_of(machine) else self._waiting.get(PeerId(machine))
        row = self._row_of(waiting.person if waiting else self._credited_to(machine))
        return row._replace(name=waiting.name) if waiting and waiting.name and not self._is_hidden(row.id) else row

    # ---- what readers get

    def people(self, count: int = 0) -> list[PersonRow]:
        """Return everybody, or the first `count`, in the order of their ranks."""
        return [self._row_of(person) for person in self._ranking.first(count or len(self._weighted))]

    def ids_named(self, name: str) -> set[str]:
        """Return the ids of the people who have this name, even if it is hidden."""
        return {person[:ID_CHARACTERS] for person, owner in self._named.items() if owner.name == name}

    def info(self) -> CreditInfo:
        ranking = self._ranking
        leaders = [PersonInfo(**self._row_of(person)._asdict()) for person in ranking.leaders]
        return CreditInfo(people=len(ranking.tokens), tokens=ranking.total, leaders=leaders)

    def own_credit(self, machine: PeerId, ledger: Ledger) -> OwnCredit:
        """`ledger` is the one that this book has just followed."""
        person = self._person_of(machine)
        work = self._work_of(machine)
        return OwnCredit(
            **person._asdict(),
            rank=self._ranking.rank_of(person.tokens) if person.machines else 0,
            people=len(self._weighted),
            tokens_total=ledger.tokens_total(),
            machine_tokens=work.weighted // self._size if work else 0,
            merged_until=[ledger.merged_until.get((machine, FragmentId(p)), 0) for p in range(len(ledger.heads))],
        )

    def in_status(self, status: RunStatus) -> RunStatus:
        """Add the credit to a status, and remove what the machines of hidden people call themselves."""
        changes: dict[str, Any] = {"credit": self.info(), "learners": list(map(self._with_person, status.learners))}
        changes["contributors"] = [
            each.model_copy(update={"host": each.host or self._person_of(each.peer).name})
            for each in status.contributors
        ]
        status = status.model_copy(update=changes)
        return self._without_hidden(status) if self.hidden.ids else status

    def _with_person(self, learner: LearnerInfo) -> LearnerInfo:
        person = self._person_of(learner.peer)
        changes: dict[str, Any] = {"person": person.id, "public_name": person.name}
        if not learner.rounds and (work := self._work_of(learner.peer)):  # it is back after a long time
            changes |= {"tokens_merged": work.weighted // self._size, "rounds": work.rounds}
        return learner.model_copy(update=changes)

    def _without_hidden(self, status: RunStatus) -> RunStatus:
        tables = {"learners": "host", "contributors": "host", "standings": "host", "sites": "name"}
        peers = {*status.names, *(each.peer for table in tables for each in getattr(status, table))}
        hidden = {peer[:MACHINE_CHARACTERS] for peer in peers if self._is_hidden(self._person_of(peer).id)}

        def is_shown(peer: str) -> bool:
            return hidden.isdisjoint((peer[:MACHINE_CHARACTERS], status.peer_names.machine_of(peer)))

        changes: dict[str, Any] = {
            table: [
                each if is_shown(each.peer) else each.model_copy(update={key: ""}) for each in getattr(status, table)
            ]
            for table, key in tables.items()
        }
        changes["names"] = {peer: name for peer, name in status.names.items() if is_shown(peer)}
        return status.model_copy(update=changes)


def folder_credit(folder: RunDir, manifest: RunManifest, ledger: Ledger) -> CreditBook:
    """Read a folder's book, with the totals of `ledger`."""
    book = CreditBook(folder.root, manifest)
    book.follow(ledger)
    return book
