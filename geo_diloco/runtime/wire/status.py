"""Define the schema of `GET /v1/status`, and build a status from the state of the protocol core.

A status may come from another release, so unknown keys are ignored and most missing keys have defaults. Only types are
checked: a status repeats what other peers reported, and their values must not stop a peer from writing it. It is
unsigned, so check values before acting on them and remove control characters before printing them.

A field that ends in `_code` holds the code (`protocol/reasons.py`) of the sentence beside it. It is empty if the
reporting peer knows only the sentence, because it read that from the chain.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import asdict, replace
from typing import Annotated, Any, NamedTuple

from pydantic import BaseModel, ConfigDict, Field, PlainSerializer, Strict, ValidateAs, ValidationError

from geo_diloco.common.observability import Counters
from geo_diloco.common.peer_names import PeerNames, name_in
from geo_diloco.common.wording import text_of
from geo_diloco.errors import RemoteProtocolError
from geo_diloco.manifest import RunRules, ScriptSpec
from geo_diloco.protocol.access import AccessRole
from geo_diloco.protocol.amendments import AMENDABLE, SECTIONS, Amended, amended_at
from geo_diloco.protocol.chain.series import CurveRow, loss_curve
from geo_diloco.protocol.events import Contributor
from geo_diloco.protocol.learner.uplink import codec_text
from geo_diloco.protocol.metrics import METRICS_MAX, NAME_CHARACTERS_MAX, selected_metric, signed
from geo_diloco.protocol.plan import has_adaptive_budget
from geo_diloco.protocol.reasons import PAUSED_CODES, Text, Why, code_of
from geo_diloco.protocol.status import (
    Damage,
    ElectionStatus,
    LearnerStatus,
    PeerStatus,
    RoundStatus,
    SeatStatus,
    StandingStatus,
    Waiting,
)
from geo_diloco.runtime.wire.bottleneck import bottleneck_fields
from geo_diloco.runtime.wire.plan_text import plan_fields
from geo_diloco.runtime.wire.samples import SamplesInfo

ROUNDS_SHOWN = 12
CONTRIBUTORS_SHOWN = 1024
COARSE_RATE = 10
"""Below this many tokens per second, the core's integer average is too coarse to show."""
_AS_LIST = PlainSerializer(list, return_type=list)
RankRow = Annotated[tuple[int, int, int], Strict(False), _AS_LIST]
"""Lineage, term, seq."""
HeadRow = Annotated[tuple[int, int, int, str], Strict(False), _AS_LIST]
"""Lineage, term, seq, digest."""
TrainingRow = Annotated[tuple[int, float, float], Strict(False), _AS_LIST]
"""Merged tokens, the learners' mean training loss, learning rate."""
ScoreRow = Annotated[tuple[int, dict[str, float]], Strict(False), _AS_LIST]
"""Commits, and that model's scores by name."""
RateRow = Annotated[tuple[float, float], Strict(False), _AS_LIST]
"""Age in seconds, merged tokens per second since the previous row."""


class LossRow(NamedTuple):
    seq: int
    loss: float
    """The held-out loss, in nats per token."""
    at_s: float
    """Seconds since the run opened."""


class SiteRow(NamedTuple):
    """What a learner reported when the run had merged `tokens`."""

    tokens: int
    loss: float | None = None
    tokens_per_s: float | None = None
    learning_rate: float | None = None
    gradient_norm: float | None = None


_SiteItems = Annotated[tuple[int, float | None, float | None, float | None, float | None], Strict(False)]
_JsonSiteRow = Annotated[SiteRow, ValidateAs(_SiteItems, SiteRow._make), _AS_LIST]
_LossItems = Annotated[tuple[int, float, float], Strict(False)]
_CurveItems = Annotated[tuple[int, int, int, float], Strict(False)]
_JsonLossRow = Annotated[LossRow, ValidateAs(_LossItems, LossRow._make), _AS_LIST]
_JsonCurveRow = Annotated[CurveRow, ValidateAs(_CurveItems, CurveRow._make), _AS_LIST]


class _StatusModel(BaseModel):
    model_config = ConfigDict(strict=True, frozen=True, defer_build=True)


class SyncerInfo(_StatusModel):
    peer: str
    address: str = ""


class KeptInfo(_StatusModel):
    count: int = 0
    size: int = 0
    limit: int = 0  # the most bytes that they may take
    room: int | None = None  # how many more fit, if that is known
    refused: int = 0  # the last mark, in tokens, for which there was no room
    short_servers: list[str] = []  # on the syncer: the servers that can't keep all that the owner has asked for
    list_digest: str = ""  # of the blob that lists them
    list_size: int = 0


class RuleInfo(_StatusModel):
    value: bool | int | float | str
    amended_at: int | None = None  # None while the manifest's value applies


class AmendmentInfo(_StatusModel):
    number: int
    seq: int = 0
    order: str


class ChangeInfo(_StatusModel):
    """A rollback or an amendment."""

    seq: int = 0
    lineage: int = 0  # the run's, when the change was recorded
    tokens: int = 0  # merged until then
    kind: str = ""  # "rollback" or "amendment"
    settings: str = ""


class SiteCurve(_StatusModel):
    peer: str = ""
    name: str = ""
    rows: list[_JsonSiteRow] = []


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
    doing_code: str = ""
    uplink: str = ""
    lag: str = ""  # why it misses merges, if it is behind or too far away
    lag_code: str = ""
    upload_bytes_per_s: int = 0  # 0 until measured
    tokens_unmerged: int = 0  # that it has trained, and can still deliver
    tokens_merged: int = 0  # over the whole run, like `rounds`
    rounds: int = 0
    heldout: float | None = None  # of the run's model on this learner's own data, in a run without a corpus
    first_heldout: float | None = None
    learning_rate: float | None = None
    gradient_norm: float | None = None  # before clipping
    idle_s: float | None = None  # since it last connected or reported a step, if that is known
    has_left: bool = False  # it said goodbye
    is_volunteer: bool = False  # it may come and go
    person: str = ""  # the id under which its work is credited
    public_name: str = ""  # that person's name; empty unless it was chosen and is not hidden

    @property
    def is_reporting(self) -> bool:
        """Whether its loss and speed are current."""
        return self.connected and self.state not in (Why.SILENT.name, Why.PAUSED.name, Why.LEAVING.name)

    @property
    def state(self) -> str:
        """The code of what it is doing, where uploading and waiting at the limit count as training."""
        if self.doing_code in PAUSED_CODES:
            return Why.PAUSED.name
        return Why.TRAINING.name if self.doing_code in (Why.UPLOADING.name, Why.AT_LIMIT.name) else self.doing_code

    @property
    def is_uploading(self) -> bool:
        return self.doing_code == Why.UPLOADING.name


class ContributorInfo(_StatusModel):
    peer: str = ""
    host: str = ""  # empty if unknown
    tokens_merged: int = 0
    rounds: int = 0


class PersonInfo(_StatusModel):
    id: str = ""
    name: str = ""  # empty unless it was chosen and is not hidden
    tokens: int = 0
    machines: int = 0


class CreditInfo(_StatusModel):
    """Whose work the run has merged."""

    people: int = 0
    tokens: int = 0
    leaders: list[PersonInfo] = []  # those with the most tokens, in the order of their ranks


class ActivityInfo(_StatusModel):
    """Recent commits as this process witnessed them. A value is None until it can be measured."""

    tokens_per_s: float | None = None
    commits_per_s: float | None = None
    commit_age_s: float | None = None
    idle_s: float = 0.0  # since the last commit, or else since the process started
    shortage_age_s: float | None = None  # on the syncer: since it last had too few learners for the quorum
    no_syncer_s: float | None = None  # how long this peer has neither followed a syncer nor held the lease


class ScheduleInfo(_StatusModel):
    """The quorum and the stop rule in force. A limit of 0 is no limit."""

    quorum: int = 1
    interval_steps: int = 0
    stop_tokens: int = 0
    is_budget_planned: bool = False  # whether `stop_tokens` follows the fleet
    stop_commits: int = 0
    stop_minutes: float = 0.0
    deadline_s: float | None = None  # on the syncer: what is left of `stop_minutes`; 0 once any limit is reached

    @property
    def has_end(self) -> bool:
        return bool(self.stop_tokens or self.stop_commits or self.stop_minutes)


class PlanInfo(_StatusModel):
    """How a run with adaptive settings fits its learners. `rules` has the planned rates and the interval."""

    batch_size: int | None = None  # a typical learner's; None if it is fixed
    interval_limit: str = ""  # what keeps the interval from being shorter
    is_saturated: bool = False  # on the syncer: whether more learners would add little
    text: str = ""
    token_factor: float = 1.0  # on the syncer: the tokens that the learners need, over one machine's
    worth: float | None = None  # on the syncer, from scratch: the learners' speed, in average machines that train alone
    own_budget: int = 0  # one machine's tokens, if the plan lengthens that budget
    resting: list[str] = []  # the learners that would not bring the end nearer


class SetbacksInfo(_StatusModel):
    """What has held the run up, as far as the reporting peer has seen it."""

    outage_s: float = 0.0  # in which the syncer, a site or too many volunteers for a merge were out of touch
    missing_share: float = 0.0  # of the trained tokens: reported by learners, and never merged
    missing_learners: int = 0


class BackupInfo(_StatusModel):
    every_s: float = 0.0
    pending_s: float = 0.0  # how long this syncer has had entries that no backup holds
    saved_at: float | None = None  # Unix time
    commits: int | None = None
    failures: int = 0  # consecutive


class PublishingInfo(_StatusModel):
    """The public location of a server that has one."""

    url: str = ""  # at which anybody can read it
    problem: str = ""  # only the server's log has the details, which name its paths
    stored_bytes: int = 0
    uploaded_bytes: int = 0  # since this process started


class StandingInfo(_StatusModel):
    peer: str = ""
    host: str = ""
    state: str = ""
    weight: float = 1.0
    rejected: int = 0
    reason: str = ""
    reason_code: str = ""


class RoundInfo(_StatusModel):
    round: int = 0
    fragment: int = 0
    version: int = 0
    participants: int = 0
    live: int = 0
    quorum_wait_ms: int = 0
    grace_ms: int = 0
    reason: str = ""
    reason_code: str = ""
    is_empty: bool = False  # every merged delta was zero


class TimedRoundInfo(RoundInfo):
    seq: int = 0
    age_s: float | None = None  # since the commit; None if this process did not witness it


class WaitInfo(_StatusModel):
    fragment: int = 0
    reason: str = ""
    reason_code: str = ""
    due_ms: int | None = None
    open_ms: int | None = None

    @property
    def is_below_quorum(self) -> bool:
        return self.reason_code in (Why.BELOW_QUORUM.name, Why.BELOW_QUORUM_REJECTED.name)


class BottleneckInfo(_StatusModel):
    """What slows an overloaded run down. `Bottleneck` describes the fields."""

    code: str = ""
    peers: list[str] = []  # the servers or learners that are the bottleneck
    for_s: float = 0.0
    slowdown: float = 1.0
    needed_mbit: float = 0.0  # for all learners together
    interval_steps: int = 0
    cause: str = ""
    remedy: str = ""


class ElectorInfo(_StatusModel):
    peer: str
    enrolment: str
    host: str
    address: str


class CollectorInfo(_StatusModel):
    """A standby that merges some fragments. The syncer merges the others."""

    peer: str
    address: str = ""
    fragments: list[int] = []


class SlowStandbyInfo(_StatusModel):
    """A standby that merges less than its even share. `SlowStandby` describes the fields."""

    peer: str
    fragments_max: int = 0
    round_ms: int = 0
    syncer_round_ms: int = 0


class OfferInfo(ElectorInfo):
    held: RankRow


class SeatInfo(ElectorInfo):
    here: bool
    heard_ms: int | None = None
    stored_seq: int | None = None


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
    candidacy_code: str = ""
    vote: str = ""
    vote_code: str = ""
    append: str = ""
    append_code: str = ""
    roster_plan: str = ""
    roster_plan_code: str = ""
    pending_ms: int | None = None


class DamageInfo(_StatusModel):
    """What the reporting peer's disk has lost. `Damage` describes the fields."""

    kind: str = ""
    seq: int = 0
    last_seq: int = 0
    has_state: bool = False
    file: str = ""  # relative to the peer's folder


class BootstrapInfo(_StatusModel):
    count: int = 0  # 0 if the peer knows only the DHT address of the invite's author
    silent_since: float | None = None


class RelayInfo(_StatusModel):
    """The relay through which the reporting peer accepts connections. The load is that of about the last minute."""

    address: str = ""
    problem: str = ""  # why the peer is not registered there now
    remedy: str = ""
    peers: list[str] = []  # those whose control connection to the reporting peer is relayed
    down: list[str] = []  # the peer's other relays at which it is not registered now
    returned_s: float | None = None  # since the end of the last outage
    measured_s: float = 0.0  # 0 until the load is known
    bytes_per_s: int = 0  # of this run, in both directions together
    limit_bytes_per_s: int = 0  # for all runs together; 0 means no limit
    held_share: float = 0.0  # of the time in which that limit held back some of this run's traffic
    busy_share: float = 0.0  # of one core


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


class RefusedInfo(_StatusModel):
    """A peer whose release cannot take part in the run, as it describes itself."""

    peer: str = ""  # empty if it showed no id
    version: str = ""
    wire: int = 0
    reason: str = ""
    age_s: float = 0.0


class SourceLoss(_StatusModel):
    """The newest held-out loss on one source of a mixture."""

    name: str = ""
    weight: float = 0.0
    loss: float | None = None  # None if the source has no held-out data


class AnswersInfo(_StatusModel):
    """The model's answers to the manifest's prompts at one commit."""

    commits: int = 0
    texts: list[str] = []
    is_trusted: bool = False  # a server has generated them, or learners with a record


class ReportedInfo(_StatusModel):
    """The metrics that the learners' scripts report, as medians over the learners. Nobody verifies them."""

    selected: str = ""  # the metric by which the run is judged
    maximize: bool = False
    curve: list[_JsonCurveRow] = []  # with the selected metric in place of the loss
    latest: dict[str, float] = {}  # known only to the syncer


def epoch_of(tokens_total: int, epoch_tokens: int) -> float | None:
    return round(tokens_total / epoch_tokens, 4) if epoch_tokens else None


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
    finish_reason_code: str = ""
    heldout: list[_JsonLossRow] = []
    heldout_measured_by: list[str] = []  # the learners that measured the newest loss for a slow syncer, if known
    heldout_sources: list[SourceLoss] = []  # measured by this peer
    metrics: dict[str, float] = {}  # the newest `scores`, or the model's own named measures
    scores: list[ScoreRow] = []  # bits per byte, and accuracies on the owner's multiple-choice questions
    is_language_model: bool = True  # otherwise "tokens" are samples, and losses are not per token
    is_script_run: bool = False
    has_adapter: bool = False  # a LoRA run
    is_founder: bool | None = None  # about the reporting peer; None if it does not say
    reported: ReportedInfo | None = None
    prompts: list[str] = []
    answers: list[AnswersInfo] = []  # this peer's first and newest few
    samples: SamplesInfo | None = None  # for a fine-tune's report
    training: list[TrainingRow] = []
    training_s: float = 0.0  # for how long any learner has trained
    sites: list[SiteCurve] = []  # of the largest contributors
    changes: list[ChangeInfo] = []
    names: dict[str, str] = {}  # what to call the servers, the electors and some learners, by their own claims
    machines: dict[str, str] = {}  # the id of each peer's machine, unless that is the start of the peer's own
    learning_rate: float | None = None  # of the manifest's schedule, now
    tokens_total: int = 0
    epoch: float | None = None  # passes over the corpus so far, if its size is known
    served_by: SyncerInfo | None = None
    commits: int | None = 0  # None if read from a folder that lacks the start of the chain
    progress: float = 0.0
    rules: dict[str, RuleInfo] = {}
    amended: list[AmendmentInfo] = []
    access: AccessInfo | None = None
    learners: list[LearnerInfo] = []
    places: int | None = None  # the most learners at once; None without a limit
    num_waiting: int = 0  # on the syncer: the machines that wait for a place
    standings: list[StandingInfo] = []
    rounds: list[RoundInfo] = []
    waiting: list[WaitInfo] = []
    bottleneck: BottleneckInfo | None = None  # on the syncer, while the run is overloaded
    plan: PlanInfo | None = None
    setbacks: SetbacksInfo | None = None
    collectors: list[CollectorInfo] = []
    slow_standbys: list[SlowStandbyInfo] = []  # on the syncer
    versions: list[int] = []
    bytes_in: int = 0
    bytes_out: int = 0
    bytes_per_param_up: float = 0.0
    bytes_per_param_down: float = 0.0
    disk_bytes: int = 0
    uptime_s: float = 0.0
    election: ElectionInfo | None = None
    bootstraps: BootstrapInfo = Field(default_factory=BootstrapInfo)
    relay: RelayInfo | None = None
    limits: LimitInfo = Field(default_factory=LimitInfo)
    transfers: list[TransferInfo] = []
    loss_warning: str = ""  # set while the held-out loss is far above its best, or not finite
    loss_problem: str = ""  # `loss_warning` without its remedy
    kept: KeptInfo | None = None  # the snapshots that this server keeps for good
    loss_files: str = ""  # with `loss_warning`: names the files that were read just before the rise
    rollback: int = 0  # the entry at which the last complete rollback began
    rollback_progress: str = ""  # on the syncer: what merging waits for, from a rollback order to the next merge
    rollback_error: str = ""  # why this peer could not carry out the last rollback order
    rollback_interrupted: bool = False  # the syncer merges nothing until the owner repeats or cancels a rollback
    mirror: str | None = None  # why the peer does not mirror blobs
    loop: dict[str, dict[str, int]] = {}  # the histograms of `LagProbe`
    curve: list[_JsonCurveRow] = []  # a sample of `heldout` that spans the run
    throughput: list[RateRow] = []  # since this process started
    timeline: list[TimedRoundInfo] = []  # unlike `rounds`, it continues across terms
    contributors: list[ContributorInfo] = []  # the largest of those that are not in `learners`
    credit: CreditInfo = Field(default_factory=CreditInfo)
    activity: ActivityInfo = Field(default_factory=ActivityInfo)
    schedule: ScheduleInfo | None = None
    backup: BackupInfo | None = None
    publishing: PublishingInfo | None = None
    damage: DamageInfo | None = None
    disk_full: str = ""  # why the disk takes no more data
    connected: bool | None = None  # whether this peer is the syncer or connected to it
    version: str = ""  # of this peer's software
    refused: list[RefusedInfo] = []  # within the last hour
    older_peers: list[dict[str, str | bool]] | None = None  # always empty
    # Set only by a learner or follower, about itself:
    step: int | None = None
    tokens: int | None = None
    loss: float | None = None
    state: str = ""
    pause_reasons: list[str] = []
    tokens_merged: int | None = None
    share: float | None = None
    rounds_joined: int | None = None  # `rounds` in JSON, where other roles have a list
    uplink: str = ""
    pace_ms: int = 0
    # Set only for a finished run that was read from a folder:
    from_folder: str = ""
    end_is_durable: bool = False
    holds_model: bool = False

    @property
    def current_loss(self) -> float | None:
        """The newest held-out loss, or None if there is none or a rollback has discarded the weights it measured."""
        return self.heldout[-1].loss if self.heldout and self.heldout[-1].seq >= self.rollback else None

    @property
    def peer_names(self) -> PeerNames:
        return PeerNames(self.names, self.machines)

    def name_of(self, learner: LearnerInfo) -> str:
        return self.names.get(learner.peer) or name_in(learner.host) or self.peer_names.id_of(learner.peer)

    @property
    def has_end(self) -> bool:
        return self.schedule is None or self.schedule.has_end

    @property
    def unit(self) -> str:
        """What the run's token counts count."""
        return "samples" if self.is_script_run else "tokens"

    @property
    def reported_values(self) -> dict[str, float]:
        """A bounded table of the reported metrics. The selected one is first, with the last value of its curve."""
        reported = self.reported or ReportedInfo()
        is_current = reported.curve and reported.curve[-1].seq >= self.rollback
        recorded = {reported.selected: reported.curve[-1].loss} if is_current else {}
        rows = list((recorded | reported.latest | recorded).items())[:METRICS_MAX]
        return {name[:NAME_CHARACTERS_MAX]: value for name, value in rows}

    @classmethod
    def parse(cls, data: Mapping[str, Any], required: Collection[str] = ()) -> RunStatus:
        """Read a peer's status. Raises RemoteProtocolError if a key in `required` is missing or malformed.

        Other malformed keys count as missing, so a change of format affects only the readers that need that key.
        """
        if type(data.get("rounds")) is int and "election" not in data:
            data = {("rounds_joined" if key == "rounds" else key): value for key, value in data.items()}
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
        data = self.model_dump(by_alias=True, exclude_unset=True)
        if self.rounds_joined is not None:
            data["rounds"] = data.pop("rounds_joined")
        return data


def with_reported(status: RunStatus, script: ScriptSpec | None, latest: Mapping[str, float]) -> RunStatus:
    """Add the learners' metrics. In a script run, the chain's records are the selected metric, not held-out losses."""
    if script is None:
        return status.model_copy(update={"reported": ReportedInfo(latest=dict(latest))}) if latest else status
    reported = ReportedInfo(
        selected=selected_metric(script),
        maximize=bool(script.maximize),
        curve=[row._replace(loss=signed(script, row.loss)) for row in status.curve],
        latest=dict(latest),
    )
    cleared: dict[str, Any] = {"heldout": [], "curve": [], "learning_rate": None, "is_language_model": False}
    return status.model_copy(update=cleared | {"is_script_run": True, "reported": reported})


def build_status(
    core: PeerStatus,
    counters: Counters,
    *,
    heldout_at: Mapping[int, float],
    lease_ms: int | None,
    commit_ages: Mapping[int, float] | None = None,
    **fields: Any,
) -> RunStatus:
    """Combine the core's state with `fields`, the fields of RunStatus that only the node knows.

    `heldout_at` maps a seq to the time of its evaluation in seconds since the run opened.
    """
    assert fields.keys() <= RunStatus.model_fields.keys(), "declare new fields in RunStatus"
    if "heldout_sources" in fields:
        fields["heldout_sources"] = _with_weights(fields["heldout_sources"], core.rules.data.weights)
    present = {each.peer for each in core.learners}
    exact, ages = {each.seq: each for each in core.rounds}, commit_ages or {}
    status = RunStatus(
        role=core.role,
        branch=core.branch,
        lineage=core.lineage,
        term=core.term,
        seq=core.seq,
        finished=core.finished is not None,
        **with_code("finish_reason", core.finished),
        heldout=[LossRow(seq, loss, round(heldout_at.get(seq, 0.0), 3)) for seq, loss in core.heldout],
        tokens_total=core.tokens_total,
        served_by=None if core.election is None else _served_by(core.election),
        commits=core.num_commits,
        progress=core.progress if core.finished is None else 1.0,
        rules=rule_infos(core.rules, core.amended),
        amended=[AmendmentInfo(number=each.number, seq=each.seq, order=each.order) for each in core.amended],
        learners=learner_infos(core),
        places=core.rules.sync.places or None,
        contributors=top_contributors((each for each in core.contributors if each.peer not in present), {}),
        curve=loss_curve(core.heldout, core.totals),
        timeline=[
            TimedRoundInfo(**_row(exact.get(each.seq, each)), age_s=ages.get(each.seq)) for each in core.timeline
        ],
        schedule=schedule_info(core.rules, core.deadline_ms),
        standings=[StandingInfo(**_row(each)) for each in core.standings],
        rounds=[RoundInfo(**_row(each)) for each in core.rounds[-ROUNDS_SHOWN:]],
        waiting=[WaitInfo(**_row(each)) for each in core.waiting],
        bottleneck=_bottleneck(core, fields.get("limits", {})),
        plan=None if (plan := plan_fields(core)) is None else PlanInfo(**plan),
        slow_standbys=[SlowStandbyInfo(**asdict(each)) for each in core.slow_standbys],
        collectors=[
            CollectorInfo(peer=each.peer, address=each.address, fragments=[*each.fragments]) for each in core.collectors
        ],
        versions=list(core.versions),
        bytes_in=counters.bytes_in,
        bytes_out=counters.bytes_out,
        bytes_per_param_up=round(counters.up_bytes / counters.up_params, 6) if counters.up_params else 0.0,
        bytes_per_param_down=round(counters.down_bytes / counters.down_params, 6) if counters.down_params else 0.0,
        uptime_s=round(counters.uptime_s, 3),
        election=None if core.election is None else _election(core.election, lease_ms),
        damage=None if core.damage is None else _damage(core.damage),
        **fields,
    )
    return with_reported(status, core.rules.script, dict(core.metrics))


def _with_weights(sources: list[SourceLoss], weights: tuple[float, ...]) -> list[SourceLoss]:
    """Show each source with its share in training, which the owner may have amended."""
    if len(sources) != len(weights):
        return sources
    pairs = zip(sources, weights, strict=True)
    return [each.model_copy(update={"weight": weight / sum(weights)}) for each, weight in pairs]


def _bottleneck(core: PeerStatus, limits: Mapping[str, int]) -> BottleneckInfo | None:
    if core.bottleneck is None:
        return None
    syncer = [] if core.election is None else [core.election.seat.peer]
    servers = [*syncer, *(each.peer for each in core.collectors)]
    return BottleneckInfo(**bottleneck_fields(*core.bottleneck, limits, servers))


def with_code(name: str, text: Text | None) -> dict[str, Any]:
    """Return the two status fields of a reason: its sentence under `name`, and its code beside it."""
    return {name: None if text is None else text_of(text), f"{name}_code": code_of(text)}


def _row(row: RoundStatus | StandingStatus | Waiting) -> dict[str, Any]:
    return asdict(replace(row, reason="")) | with_code("reason", row.reason)


def top_contributors(rows: Iterable[Contributor], hosts: Mapping[str, str]) -> list[ContributorInfo]:
    return [
        ContributorInfo(peer=peer, host=hosts.get(peer, ""), tokens_merged=tokens, rounds=rounds)
        for peer, tokens, rounds in sorted(rows, key=lambda each: -each.tokens)[:CONTRIBUTORS_SHOWN]
    ]


def schedule_info(rules: RunRules, deadline_ms: int | None = None) -> ScheduleInfo:
    return ScheduleInfo(
        quorum=rules.sync.quorum,
        interval_steps=rules.sync.interval_steps,
        stop_tokens=rules.stop.tokens,
        is_budget_planned=has_adaptive_budget(rules),
        stop_commits=rules.stop.commits,
        stop_minutes=rules.stop.minutes,
        deadline_s=None if deadline_ms is None else deadline_ms / 1000,
    )


def rule_infos(rules: RunRules, amended: tuple[Amended, ...]) -> dict[str, RuleInfo]:
    since = amended_at(amended)
    values = {name: getattr(getattr(rules, section), name) for section, names in SECTIONS.items() for name in names}
    values |= {"codec_up": codec_text(rules.codec_up), "codec_down": codec_text(rules.codec_down)}
    values["codec_up_choices"] = ",".join(map(codec_text, rules.codec_up_choices))
    values = {name: _list_text(value) if isinstance(value, tuple) else value for name, value in values.items()}
    return {name: RuleInfo(value=values[name], amended_at=since.get(name)) for name in AMENDABLE}


def _list_text(values: tuple[float | str, ...]) -> str:
    return ",".join(each if isinstance(each, str) else f"{each:g}" for each in values)


def _election(election: ElectionStatus, lease_ms: int | None) -> ElectionInfo:
    def seat(each: SeatStatus) -> SeatInfo:
        return SeatInfo(**asdict(each.elector), here=each.here, heard_ms=each.heard_ms, stored_seq=each.stored_seq)

    copied = ("role", "term", "held", "durable_seq", "follows", "syncer")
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
        pending_ms=election.pending_ms,
        **with_code("candidacy", election.candidacy),
        **with_code("vote", election.vote),
        **with_code("append", election.append),
        **with_code("roster_plan", election.roster_plan),
        **{name: getattr(election, name) for name in copied},
    )


def _damage(damage: Damage) -> DamageInfo:
    file = {"update": f"blobs/{damage.update}", "vote": "vote.json"}.get(damage.kind, "chain.jsonl")
    return DamageInfo(kind=damage.kind, seq=damage.seq, last_seq=damage.last_seq, has_state=damage.has_state, file=file)


def _served_by(election: ElectionStatus) -> SyncerInfo | None:
    if election.role == "syncer":
        return SyncerInfo(peer=election.seat.peer, address=election.seat.address)
    if election.syncer is None or election.follows != election.syncer[0]:
        return None
    return SyncerInfo(peer=election.syncer[0], address=election.syncer[1])


def learner_infos(core: PeerStatus) -> list[LearnerInfo]:
    merged = {each.peer: each for each in core.contributors}
    return [_learner(each, merged.get(each.peer)) for each in core.learners]


def _is_stepping(learner: LearnerStatus) -> bool:
    return learner.doing.code in (Why.TRAINING.name, Why.UPLOADING.name)


def _learner(learner: LearnerStatus, merged: Contributor | None) -> LearnerInfo:
    rate = float(learner.tokens_per_s or 0)
    if learner.tokens_per_s is None and learner.step and learner.step_time_us:  # no average yet: use the last step
        rate = round(learner.tokens / learner.step * 1e6 / learner.step_time_us, 1)
    elif rate < COARSE_RATE and learner.step_tokens and learner.step_time_us and _is_stepping(learner):
        rate = min(rate + 1, round(learner.step_tokens * 1e6 / learner.step_time_us, 3))
    copied = ("peer", "host", "connected", "step", "tokens", "tokens_unmerged", "loss", "upload_bytes_per_s")
    return LearnerInfo(
        tokens_merged=merged.tokens if merged else 0,
        rounds=merged.rounds if merged else 0,
        tokens_per_s=rate if learner.connected else 0.0,
        step_time_ms=learner.step_time_us / 1000,
        learning_rate=learner.learning_rate,
        gradient_norm=learner.gradient_norm,
        idle_s=learner.idle_ms / 1000,
        has_left=learner.said_goodbye,
        is_volunteer=learner.is_volunteer,
        first_heldout=learner.heldout[0] if learner.heldout else None,
        heldout=learner.heldout[1] if learner.heldout else None,
        uplink=text_of(learner.uplink),
        **with_code("doing", learner.doing),
        **with_code("lag", learner.lag),
        **{name: getattr(learner, name) for name in copied},
    )
