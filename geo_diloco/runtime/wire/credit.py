"""What peers say about the people behind the machines (docs/design/protocol.md#credit).

None of it is on the chain, and no decision of the core depends on it. Readers of these documents ignore unknown keys.
"""

from __future__ import annotations

import unicodedata
from typing import Annotated, NamedTuple, Self

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError

from geo_diloco.common.peer_names import NAME_CHARACTERS_MAX
from geo_diloco.errors import RemoteProtocolError
from geo_diloco.manifest import PeerId
from geo_diloco.runtime.wire.identity import Identity, verify
from geo_diloco.runtime.wire.signed import INTEGER_MAX

PERSON_CHARACTERS = 32
"""How much of its key identifies a person in the servers' records."""
ID_CHARACTERS = 12
"""How much of that is shown. Among 100,000 people, two would share the 8 characters of a machine's id."""
HIDDEN_MAX = 10_000
OWNERS_PER_EXCHANGE = 2000
CLAIM_BYTES_MAX = 2048
OWN_CREDIT_BYTES_MAX = 256 << 10
EXCHANGE_BYTES_MAX = 2 << 20
PEOPLE_BYTES_MAX = 128 << 20
"""The most bytes of all people's credit, or of a chain base with its former contributors."""
MARKS_MAX = 2
"""The most combining marks in a row. A pile of them would cover the lines around a name."""
_BLANK_LETTERS = "\u115f\u1160\u2800\u3164\uffa0"


def clean_name(name: str) -> str:
    """Return a name on one line and of bounded length, without control, bidirectional and invisible characters."""
    if name.isascii() and name.isprintable():
        return " ".join(name.split())[:NAME_CHARACTERS_MAX].strip()
    kept: list[str] = []
    num_marks = 0
    for character in unicodedata.normalize("NFC", name):
        if character.isspace() or (character.isprintable() and character not in _BLANK_LETTERS):
            num_marks = num_marks + 1 if unicodedata.category(character) in ("Mn", "Me") else 0
            kept += character if num_marks <= MARKS_MAX else ""
    return " ".join("".join(kept).split())[:NAME_CHARACTERS_MAX].strip()


Name = Annotated[str, Field(max_length=4 * NAME_CHARACTERS_MAX), AfterValidator(clean_name)]
_Key = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
_Id = Annotated[str, Field(pattern=rf"^[0-9a-f]{{{ID_CHARACTERS}}}$")]
_Count = Annotated[int, Field(ge=0, le=INTEGER_MAX)]


class _Document(BaseModel):
    model_config = ConfigDict(frozen=True, strict=True, defer_build=True)

    @classmethod
    def parse(cls, data: bytes | str) -> Self:
        """Raises RemoteProtocolError."""
        try:
            return cls.model_validate_json(data)
        except ValidationError as exc:
            raise RemoteProtocolError(f"malformed {cls.__name__}: {exc.errors()[0]['msg'][:200]}") from None

    def to_bytes(self) -> bytes:
        return self.model_dump_json().encode()


class PersonClaim(_Document):
    """A person's word that a machine is theirs. The machine agrees by sending it in a request that it has signed."""

    key: _Key
    name: Name
    """Empty unless the person has chosen one."""
    signature: str

    @classmethod
    def signed(cls, person: Identity, name: str, *, run: str, machine: PeerId) -> PersonClaim:
        name = clean_name(clean_name(name))  # a removed character may have kept two others from combining
        return cls(key=person.peer_id, name=name, signature=person.sign(_claim_statement(run, machine, name)))

    def is_for(self, *, run: str, machine: PeerId) -> bool:
        return verify(PeerId(self.key), _claim_statement(run, machine, self.name), self.signature)


def _claim_statement(run: str, machine: PeerId, name: str) -> bytes:
    return f"geo-diloco person 1\n{run} {machine} {name}".encode()


class OwnCredit(_Document):
    """A server's answer to a claim: where the machine's person stands."""

    id: _Id
    name: Name
    tokens: _Count
    machines: _Count
    rank: _Count
    """0 until some of the person's work is merged."""
    people: _Count
    tokens_total: _Count
    machine_tokens: _Count
    merged_until: list[_Count]
    """For each fragment, the machine's last step that these figures include."""


class MachineOwner(NamedTuple):
    """A claim that a server has verified."""

    machine: _Key
    person: Annotated[str, Field(pattern=rf"^[0-9a-f]{{{PERSON_CHARACTERS}}}$")]
    name: Name
    since_ms: _Count
    """When the server took it, as Unix time. The newer of two counts."""


class HiddenNames(_Document):
    """The people whose names the run's owner has hidden. A line with the signature precedes the JSON."""

    serial: _Count = 0
    ids: Annotated[list[_Id], Field(max_length=HIDDEN_MAX)] = []

    def signed(self, owner: Identity, *, run: str) -> str:
        body = self.model_dump_json()
        return f"{owner.sign(_hidden_statement(run, body))}\n{body}"

    @classmethod
    def verified(cls, text: str, *, run: str, owner: PeerId) -> HiddenNames:
        """Raises RemoteProtocolError unless the owner has signed `text` for this run."""
        signature, _, body = text.partition("\n")
        if not verify(owner, _hidden_statement(run, body), signature):
            raise RemoteProtocolError("the list of hidden names lacks the owner's signature")
        return cls.parse(body)


def _hidden_statement(run: str, body: str) -> bytes:
    return f"geo-diloco hidden names 1\n{run} {body}".encode()


class PeopleExchange(_Document):
    """What one server tells another, in a request and in its answer. Each reads on in the other's log of owners."""

    log: str = ""
    """Names the sender's log. It changes when positions in it lose their meaning."""
    owners: Annotated[list[MachineOwner], Field(max_length=OWNERS_PER_EXCHANGE)] = []
    end: _Count = 0
    """The position after `owners`."""
    wanted: tuple[str, _Count] | None = None
    """In a request: the receiver's log, and the position up to which the sender has read it."""
    hidden_serial: _Count = 0
    hidden: str = ""
    """The signed `HiddenNames`, unless the receiver is known to have them."""


class PersonRow(NamedTuple):
    id: _Id
    name: Name
    """Empty unless it was chosen and is not hidden."""
    tokens: _Count
    machines: _Count


class PeopleList(_Document):
    """Everybody's credit, in the order of their ranks."""

    people: list[PersonRow]
