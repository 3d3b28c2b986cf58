"""Define the schema of `GET /v1/status`, and build a status from the state of the protocol core.

A status may come from another release, so unknown keys are ignored and most missing keys have defaults. Only types are
checked: a status repeats what other peers reported, and their values must not stop a peer from writing it. It is
unsigned, so check values before acting on them and remove control characters before printing them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import asdict
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field, PlainSerializer, Strict, ValidationError

from geo_diloco.errors import RemoteProtocolError
from geo_diloco.observability import Counters
from geo_diloco.protocol.access import AccessRole
from geo_diloco.protocol.amendments import AMENDABLE, SECTIONS, amended_at
from geo_diloco.protocol.learner.uplink import codec_text
from geo_diloco.protocol.status import ElectionStatus, LearnerStatus, PeerStatus, SeatStatus

ROUNDS_SHOWN = 12
_AS_LIST = PlainSerializer(list, return_type=list)
RankRow = Annotated[tuple[int, int, int], Strict(False), _AS_LIST]
"""Lineage, term, seq."""
HeadRow = Annotated[tuple[int, int, int, str], Strict(False), _AS_LIST]
"""Lineage, term, seq, digest."""
LossRow = Annotated[tuple[int, float, float], Strict(False), _AS_LIST]
"""Seq, held-out loss in nats per token, seconds since the run opened."""


class _StatusModel(BaseModel):
    model_config = ConfigDict(strict=True, frozen=True, defer_build=True)


class SyncerInfo(_StatusModel):
    peer: str
    address: str = ""


class RuleInfo(_StatusModel):
    value: bool | int | float | str
    amended_at: int | None = None  # None while the manifest's value applies


class AmendmentInfo(_StatusModel):
    number: int
    seq: int = 0
    order: str


class LearnerInfo(_StatusModel):
    peer: str = ""
    host: str = ""
    connected: bool = False
    step: int = 0
    tokens: int = 0
    tokens_per_s: float = 0.0
    loss: float | None = None
    step_time_ms: float = 0.0
    doing: str = ""
    uplink: str = ""


class StandingInfo(_StatusModel):
    peer: str = ""
    host: str = ""
    state: str = ""
    weight: float = 1.0
    rejected: int = 0
    reason: str = ""


class RoundInfo(_StatusModel):
    round: int = 0
    fragment: int = 0
    version: int = 0
    participants: int = 0
    live: int = 0
    quorum_wait_ms: int = 0
    grace_ms: int = 0
    reason: str = ""


class WaitInfo(_StatusModel):
    fragment: int = 0
    reason: str = ""
    due_ms: int | None = None


class ElectorInfo(_StatusModel):
    peer: str
    enrolment: str
    host: str
    address: str


class OfferInfo(ElectorInfo):
    held: RankRow


class SeatInfo(ElectorInfo):
    here: bool
    heard_ms: int | None = None


class ElectionInfo(_StatusModel):
    """One peer's view of the election. `ElectionStatus` describes the fields."""

    role: str = ""
    term: int = 0
    head_seq: int = 0
    held: RankRow
    best: HeadRow
    seat: ElectorInfo
    offers: list[OfferInfo]
    durable_seq: int | None = None
    roster: list[str]
    electors: list[SeatInfo] = []
    standbys: list[SeatInfo] | None = None  # None if the peer does not report them
    unreachable: list[ElectorInfo] = []  # standbys that the syncer could not dial
    dialled: bool | None = None  # on a standby: whether the syncer could dial it
    follows: str | None = None
    syncer: Annotated[tuple[str, str], Strict(False)] | None = None
    lease_ms: int | None = None  # negative once the lease has expired
    candidacy: str = ""
    vote: str = ""
    append: str = ""
    roster_plan: str = ""


class BootstrapInfo(_StatusModel):
    count: int = 0
    silent_since: float | None = None


class LimitInfo(_StatusModel):
    """Bandwidth limits in bytes per second and the daily quota in bytes. 0 means no limit."""

    max_up: int = 0
    max_down: int = 0
    quota: int = 0
    quota_used: int = 0


class TransferInfo(_StatusModel):
    what: str = ""
    direction: str = ""
    addresses: list[str] = Field(default=[], alias="with")
    bytes: int = 0
    bytes_total: int = 0
    bytes_per_s: int = 0
    left_s: float | None = None  # None while the transfer is stalled
    resumed: int = 0


class RightsInfo(_StatusModel):
    """A peer's verified credential. `Rights` describes the fields."""

    peer: str
    role: AccessRole
    invite: str = ""
    name: str = ""
    expires: int = 0


class AccessInfo(_StatusModel):
    """The access policy that a peer enforces, and the rights of itself and the peers connected to it."""

    serial: int = 0
    tls: bool = False
    roles: bool = False
    generation: int = 0
    revoked: int = 0
    peers: list[RightsInfo] = []


class RunStatus(_StatusModel):
    """A run as one peer sees it. Histories are ordered oldest first."""

    run: str = ""
    name: str = ""
    peer: str = ""
    role: str = ""
    branch: str = ""
    lineage: int = 0
    term: int = 0
    seq: int = 0
    finished: bool = False
    finish_reason: str | None = None
    heldout: list[LossRow] = []
    tokens_total: int = 0
    served_by: SyncerInfo | None = None
    commits: int | None = 0  # None if read from a folder that lacks the start of the chain
    progress: float = 0.0
    rules: dict[str, RuleInfo] = {}
    amended: list[AmendmentInfo] = []
    access: AccessInfo | None = None
    learners: list[LearnerInfo] = []
    standings: list[StandingInfo] = []
    rounds: list[RoundInfo] = []
    waiting: list[WaitInfo] = []
    versions: list[int] = []
    bytes_in: int = 0
    bytes_out: int = 0
    bytes_per_param_up: float = 0.0
    bytes_per_param_down: float = 0.0
    disk_bytes: int = 0
    uptime_s: float = 0.0
    election: ElectionInfo | None = None
    bootstraps: BootstrapInfo = Field(default_factory=BootstrapInfo)
    limits: LimitInfo = Field(default_factory=LimitInfo)
    transfers: list[TransferInfo] = []
    loss_warning: str = ""  # set while the held-out loss is far above its best, or not finite
    rollback: int = 0  # the entry at which the last complete rollback began
    rollback_error: str = ""  # why this peer could not carry out the last rollback order
    mirror: str | None = None  # why the peer does not mirror blobs
    loop: dict[str, dict[str, int]] = {}  # the histograms of `LagProbe`
    # Set only for a finished run that was read from a folder:
    from_folder: str = ""
    end_is_durable: bool = False
    holds_model: bool = False

    @classmethod
    def parse(cls, data: Mapping[str, Any], required: Collection[str] = ()) -> RunStatus:
        """Read a peer's status. Raises RemoteProtocolError if a key in `required` is missing or malformed.

        Other malformed keys count as missing, so a change of format affects only the readers that need that key.
        """
        try:
            status = cls.model_validate(data)
        except ValidationError as exc:
            malformed = {error["loc"][0] for error in exc.errors()}
            status = cls.model_validate({key: value for key, value in data.items() if key not in malformed})
        if missing := [key for key in required if key not in status.model_fields_set]:
            raise RemoteProtocolError(f"the response is not a run's status: missing or invalid {', '.join(missing)}")
        return status

    def to_json(self) -> dict[str, Any]:
        """Return the fields that were set, without defaults."""
        return self.model_dump(by_alias=True, exclude_unset=True)


def build_status(
    core: PeerStatus, counters: Counters, *, heldout_at: Mapping[int, float], lease_ms: int | None, **fields: Any
) -> RunStatus:
    """Combine the core's state with `fields`, the fields of RunStatus that only the node knows.

    `heldout_at` maps a seq to the time of its evaluation in seconds since the run opened.
    """
    assert fields.keys() <= RunStatus.model_fields.keys(), "declare new fields in RunStatus"
    return RunStatus(
        role=core.role,
        branch=core.branch,
        lineage=core.lineage,
        term=core.term,
        seq=core.seq,
        finished=core.finished is not None,
        finish_reason=core.finished,
        heldout=[(seq, loss, round(heldout_at.get(seq, 0.0), 3)) for seq, loss in core.heldout],
        tokens_total=core.tokens_total,
        served_by=None if core.election is None else _served_by(core.election),
        commits=core.num_commits,
        progress=core.progress,
        rules=_rules(core),
        amended=[AmendmentInfo(number=each.number, seq=each.seq, order=each.order) for each in core.amended],
        learners=[_learner(each) for each in core.learners],
        standings=[StandingInfo(**asdict(each)) for each in core.standings],
        rounds=[RoundInfo(**asdict(each)) for each in core.rounds[-ROUNDS_SHOWN:]],
        waiting=[WaitInfo(**asdict(each)) for each in core.waiting],
        versions=list(core.versions),
        bytes_in=counters.bytes_in,
        bytes_out=counters.bytes_out,
        bytes_per_param_up=round(counters.up_bytes / counters.up_params, 6) if counters.up_params else 0.0,
        bytes_per_param_down=round(counters.down_bytes / counters.down_params, 6) if counters.down_params else 0.0,
        uptime_s=round(counters.uptime_s, 3),
        election=None if core.election is None else _election(core.election, lease_ms),
        **fields,
    )


def _rules(core: PeerStatus) -> dict[str, RuleInfo]:
    rules, since = core.rules, amended_at(core.amended)
    values = {name: getattr(getattr(rules, section), name) for section, names in SECTIONS.items() for name in names}
    values |= {"codec_up": codec_text(rules.codec_up), "codec_down": codec_text(rules.codec_down)}
    values["codec_up_choices"] = ",".join(map(codec_text, rules.codec_up_choices))
    return {name: RuleInfo(value=values[name], amended_at=since.get(name)) for name in AMENDABLE}


def _election(election: ElectionStatus, lease_ms: int | None) -> ElectionInfo:
    def seat(each: SeatStatus) -> SeatInfo:
        return SeatInfo(**asdict(each.elector), here=each.here, heard_ms=each.heard_ms)

    copied = ("role", "term", "held", "durable_seq", "follows", "syncer", "candidacy", "vote", "append", "roster_plan")
    return ElectionInfo(
        head_seq=election.head.rank.seq,
        best=(*election.best.rank, election.best.digest),
        seat=ElectorInfo(**asdict(election.seat)),
        offers=[OfferInfo(**asdict(elector), held=rank) for elector, rank in election.offers],
        roster=list(election.roster),
        electors=[seat(each) for each in election.seats],
        standbys=[seat(each) for each in election.standbys],
        unreachable=[ElectorInfo(**asdict(each)) for each in election.unreachable],
        dialled=election.dialled,
        lease_ms=lease_ms,
        **{name: getattr(election, name) for name in copied},
    )


def _served_by(election: ElectionStatus) -> SyncerInfo | None:
    if election.role == "syncer":
        return SyncerInfo(peer=election.seat.peer, address=election.seat.address)
    if election.syncer is None or election.follows != election.syncer[0]:
        return None
    return SyncerInfo(peer=election.syncer[0], address=election.syncer[1])


def _learner(learner: LearnerStatus) -> LearnerInfo:
    rate = float(learner.tokens_per_s or 0)
    if learner.tokens_per_s is None and learner.step and learner.step_time_us:  # no average yet: use the last step
        rate = round(learner.tokens / learner.step * 1e6 / learner.step_time_us, 1)
    copied = ("peer", "host", "connected", "step", "tokens", "loss", "doing", "uplink")
    return LearnerInfo(
        tokens_per_s=rate if learner.connected else 0.0,
        step_time_ms=learner.step_time_us / 1000,
        **{name: getattr(learner, name) for name in copied},
    )
