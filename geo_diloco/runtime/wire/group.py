"""A group's invite, and the one exchange between a member and the group's owner (docs/design/transport.md).

A member sends a signed `CheckIn` with a new nonce. The owner's signed `Announcement` repeats the member's id and that
nonce, so it is useless to another member, or at a later time.
"""

from __future__ import annotations

import hmac
import re
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, Self

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError

from geo_diloco.errors import InviteError, RemoteProtocolError
from geo_diloco.manifest import WIRE_VERSION, PeerId
from geo_diloco.runtime.wire.identity import Identity, is_peer_id, verify
from geo_diloco.runtime.wire.invite import CONTACTS_MAX, GROUP_FIELD, LENGTH_MAX, decode_fields, encode_fields
from geo_diloco.runtime.wire.urls import is_address

CHECK_IN_PATH = "/v1/group"
MESSAGE_BYTES_MAX = 64 << 10
GROUP_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,39}")
DETAIL_CHARACTERS_MAX = 400
BASES_MAX = 512
AWAITED_MAX = 16
STANDBYS_MAX = 7
PAUSE_S_MAX = 60.0


def _checked_address(text: str) -> str:
    if not is_address(text):
        raise ValueError("not an address")
    return text


_Key = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
_Nonce = Annotated[str, Field(pattern=r"^[0-9a-f]{32}$")]
_Run = Annotated[str, Field(pattern=r"^([0-9a-f]{40})?$")]
_Address = Annotated[str, AfterValidator(_checked_address)]
_Contacts = Annotated[list[_Address], Field(max_length=2 * CONTACTS_MAX)]
_Invite = Annotated[str, Field(max_length=LENGTH_MAX, repr=False)]
_Word = Annotated[str, Field(pattern=r"^[a-z_]{1,32}$")]
_Label = Annotated[str, Field(max_length=100)]


class GroupStage(StrEnum):
    """What the owner is doing."""

    CLOSED = "closed"  # it serves no run now, but may resume one
    PREPARING = "preparing"
    GATHERING = "gathering"  # the run is open, and learners wait for each other
    TRAINING = "training"
    FINISHED = "finished"
    REFUSED = "refused"  # the sender is no member


class MemberState(StrEnum):
    IDLE = "idle"
    RESTING = "resting"  # paused, or outside its hours
    LOADING = "loading"
    READY = "ready"
    TRAINING = "training"
    SKIPPED = "skipped"
    OFFLINE = "offline"
    LEFT = "left"


class StandbyState(StrEnum):
    """What a member does so that a run outlives its owner's machine."""

    UNABLE = "unable"  # it has not reported a state
    NONE = "none"
    CHANGING = "changing"  # it is starting or leaving
    RUNNING = "running"
    COMPLETE = "complete"  # it serves a finished run, with its report
    FAILED = "failed"


@dataclass(frozen=True, kw_only=True)
class GroupInvite:
    """Admits a machine to a group. It is written like a run's invite."""

    group: PeerId
    """The public key of the group's owner."""
    name: str
    secret: str = field(repr=False)
    contacts: tuple[str, ...]
    is_public: bool = False

    @property
    def is_for_volunteers(self) -> bool:
        """Whether it is the invite of a public group's page. Its holders train, and never become members."""
        return self.is_public and not self.secret

    def to_string(self) -> str:
        fields = {GROUP_FIELD: self.group, "name": self.name, "secret": self.secret, "contacts": self.contacts}
        return encode_fields(fields | ({"public": True} if self.is_public else {}))

    @classmethod
    def parse(cls, text: str) -> GroupInvite | None:
        """Return None for a run's invite. Raises InviteError."""
        fields = decode_fields(text)
        if GROUP_FIELD not in fields:
            return None
        group = fields[GROUP_FIELD]
        name = fields.get("name")
        secret = fields.get("secret")
        contacts = fields.get("contacts")
        has_texts = isinstance(secret, str) and isinstance(name, str) and GROUP_NAME.fullmatch(name)
        if not (has_texts and is_peer_id(group) and isinstance(contacts, list) and _are_contacts(contacts)):
            raise InviteError("invite: it names a group, but is malformed; ask for a new one")
        is_public = fields.get("public") is True
        key = PeerId(str(group))
        return cls(group=key, name=str(name), secret=str(secret), contacts=tuple(contacts), is_public=is_public)


def _are_contacts(values: list[object]) -> bool:
    return 0 < len(values) <= CONTACTS_MAX and all(isinstance(each, str) and is_address(each) for each in values)


def admission_proof(secret: str, member: str) -> str:
    """Show that a key's holder has the invite, without revealing it."""
    return hmac.new(secret.encode(), f"geo-diloco group member 1\n{member}".encode(), "sha256").hexdigest()


class _GroupMessage(BaseModel):
    """On the wire, a line with the signature precedes the JSON. Readers ignore unknown keys."""

    model_config = ConfigDict(frozen=True, strict=True)

    group: _Key
    member: _Key
    nonce: _Nonce

    @property
    def signer(self) -> str:
        raise NotImplementedError

    def signed(self, identity: Identity) -> bytes:
        body = self.model_dump_json().encode()
        return identity.sign(self._statement(body)).encode() + b"\n" + body

    @classmethod
    def verified(cls, data: bytes) -> Self:
        """Raises RemoteProtocolError unless the message is well-formed, and its `signer` has signed it."""
        signature, _, body = data.partition(b"\n")
        try:
            message = cls.model_validate_json(body)
        except ValidationError as exc:
            raise RemoteProtocolError("not a group's message") from exc
        if not verify(PeerId(message.signer), cls._statement(body), signature.decode("ascii", "replace")):
            raise RemoteProtocolError("a group's message has a wrong signature")
        return message

    @classmethod
    def _statement(cls, body: bytes) -> bytes:
        raise NotImplementedError


class CheckIn(_GroupMessage):
    proof: _Key
    name: _Label
    device: _Label = ""
    has_gpu: bool = False
    state: _Word
    """A `MemberState`, unless the member has a newer release."""
    detail: Annotated[str, Field(max_length=DETAIL_CHARACTERS_MAX)] = ""
    run: _Run = ""
    """The run that the states refer to."""
    has_seen_end: bool = False
    standby: _Word = StandbyState.UNABLE
    standby_obstacle: Annotated[str, Field(max_length=DETAIL_CHARACTERS_MAX)] = ""
    """Why it can't or won't stand by, and what its user can do. These words follow the member's name."""
    has_address: bool = False
    """Whether its standby needs no relay from the owner."""
    kept: Annotated[dict[_Run, bool], Field(max_length=AWAITED_MAX)] = {}
    """The runs whose state it holds as a standby, and whether each has finished."""
    contacts: _Contacts = []
    """The owner's addresses that it knows."""

    @property
    def signer(self) -> str:
        return self.member

    @classmethod
    def _statement(cls, body: bytes) -> bytes:
        return b"geo-diloco group check-in 1\n" + body


class Announcement(_GroupMessage):
    stage: _Word
    """A `GroupStage`, unless the owner has a newer release."""
    needs_format: int = WIRE_VERSION
    """A member with a lower wire version skips the run."""
    release: _Label = ""
    """The owner's `user_agent`."""
    run: _Run = ""
    title: _Label = ""
    invite: _Invite = ""
    """A learner invite for this member alone. Volunteers get the run's public one."""
    bases: Annotated[dict[_Key, Annotated[int, Field(ge=0)]], Field(max_length=BASES_MAX)] = {}
    """The sizes of the base model's files, by their digests."""
    is_trusted: bool = False
    standby_invite: _Invite = ""
    relays: _Invite = ""
    """The group's relays with their secrets, as in the setting `relay`. Only a trusted member gets them."""
    contacts: _Contacts = []
    """The owner's addresses, which name the group's relays."""
    standbys: Annotated[list[_Address], Field(max_length=STANDBYS_MAX)] = []
    """Where the run may be served while the owner is away."""
    ongoing: _Run = ""
    """The run that members go on with, even if the owner's command is about another, or about none."""
    awaited: Annotated[list[_Run], Field(max_length=AWAITED_MAX)] = []
    """The runs whose state standbys must keep, because the owner may lack some of it."""
    pause_s: Annotated[float, Field(ge=0, le=PAUSE_S_MAX)] = 0.0
    """How long a volunteer waits before it asks again. It grows with their number."""

    @property
    def signer(self) -> str:
        return self.group

    @classmethod
    def _statement(cls, body: bytes) -> bytes:
        return b"geo-diloco group announcement 1\n" + body

    @classmethod
    def answering(cls, check_in: CheckIn, data: bytes) -> Announcement:
        """Raises RemoteProtocolError unless the group's owner has signed `data` in answer to this very check-in."""
        answer = cls.verified(data)
        if (answer.group, answer.member, answer.nonce) != (check_in.group, check_in.member, check_in.nonce):
            raise RemoteProtocolError("an announcement is of another group, for another member, or old")
        return answer
