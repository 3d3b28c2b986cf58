"""Define the read-only views of a peer and its election that status reports are built from."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from geo_diloco.manifest import BranchId, FragmentId, MonoMs, PeerId, RunRules, Seq, Term, Version
from geo_diloco.protocol.amendments import Amended
from geo_diloco.protocol.ballots import Elector, Head, Rank
from geo_diloco.protocol.events import Contributor, Totals
from geo_diloco.protocol.messages import Collector
from geo_diloco.protocol.metrics import MetricValue
from geo_diloco.protocol.plan import FleetPlan
from geo_diloco.protocol.reasons import Reason, Text, Why

ElectionRole = Literal["peer", "candidate", "syncer"]


@dataclass(frozen=True, kw_only=True, slots=True)
class SeatStatus:
    """An elector or standby, as seen by the reporting peer."""

    elector: Elector
    heard_ms: int | None
    """The time since the last contact: 0 for the reporting peer, and None if there was none in this term."""
    here: bool
    """Whether the last contact is recent enough for the peer to count as online."""
    stored_seq: Seq | None = field(default=None, compare=False)
    """On the syncer: the entry up to which this elector has stored the chain."""


DamageKind = Literal["update", "entries", "state", "vote", "old_copy"]


@dataclass(frozen=True, kw_only=True, slots=True)
class Damage:
    """What the disk of a founder or standby has lost.

    `update`: the update of entry `seq`. `entries`: the log from `seq` on. `state`: the link between the log and any
    snapshot. `vote`: the only elector's vote record. `old_copy`: a peer has shown entry `seq`, which this one forgot.
    """

    kind: DamageKind
    seq: Seq
    last_seq: Seq
    """The seq of the newest entry that is known to depend on the lost data."""
    update: str = ""
    """The digest of the missing update."""
    has_state: bool = False
    """The syncer's weights already contain that update, so a snapshot can replace it."""


@dataclass(frozen=True, kw_only=True, slots=True)
class ElectionStatus:
    """One peer's view of the election, for status reports."""

    role: ElectionRole
    branch: BranchId
    term: Term
    head: Head
    held: Rank
    durable_seq: Seq | None
    roster: tuple[PeerId, ...]
    seats: tuple[SeatStatus, ...] = ()
    """The status of each elector.

    Electors report to the syncer, or to the candidates if there is none. A peer that follows a syncer therefore sees
    only itself and that syncer as online.
    """
    standbys: tuple[SeatStatus, ...] = ()
    """The online peers, other than the syncer, that could become the syncer."""
    unreachable: tuple[Elector, ...] = ()
    """On the syncer: standbys that are online but did not answer at their announced address."""
    dialled: bool | None = None
    """On a standby: whether the syncer reached its announced address. None until that is known."""
    follows: PeerId | None
    syncer: tuple[PeerId, str] | None
    """The id and address of the syncer of the chain's newest term, as its `open` entry proves."""
    seat: Elector
    """This peer as a roster would list it, whether or not it is an elector."""
    best: Head
    """The highest-ranked entry that is on this peer's disk with all earlier entries and updates."""
    offers: tuple[tuple[Elector, Rank], ...]
    """The peers that recently offered their votes, and the rank that each holds."""
    candidacy: Text
    """Why this peer is or is not asking for votes."""
    vote: Text
    """This peer's last decision on a vote, or the promise that prevents one now."""
    append: Text
    """On the syncer: why no entry may be appended now. Empty otherwise."""
    roster_plan: Text
    pending_ms: int | None = None
    """On the syncer: how long the entry after `durable_seq` has waited to become durable."""


@dataclass(frozen=True, kw_only=True, slots=True)
class LearnerStatus:
    """A learner as the syncer sees it."""

    peer: PeerId
    host: str
    connected: bool
    step: int
    tokens: int
    step_time_us: int
    loss: float | None
    upload_bytes_per_s: int
    share: int | None
    doing: Reason
    uplink: Text
    """The learner's own description of its upload speed, and of its download speed if that is too low. May be empty."""
    tokens_per_s: int | None = None
    """The training speed over about the last 30 seconds, or None if it is not known yet."""
    heldout: tuple[float, float] | None = None
    """The first and the latest loss that the learner reports for its own held-out data."""
    lag: Text = ""
    """Why the learner misses merges, if it is behind or too far away."""
    step_tokens: int = 0
    """The tokens in each of its latest steps; 0 if unknown."""
    said_goodbye: bool = False
    is_volunteer: bool = False
    """Whether it may come and go, so that its absence is no fault."""
    idle_ms: int = field(default=0, compare=False)
    """The time since it last connected, or reported a new step or activity."""
    learning_rate: float | None = None
    gradient_norm: float | None = None
    tokens_unmerged: int = 0

    @classmethod
    def absent(cls, peer: PeerId, idle_ms: int) -> LearnerStatus:
        """Describe a learner that the syncer knows only from the chain."""
        return cls(
            peer=peer,
            host="",
            connected=False,
            step=0,
            tokens=0,
            step_time_us=0,
            loss=None,
            upload_bytes_per_s=0,
            share=None,
            doing=Why.AWAY(),
            uplink="",
            idle_ms=idle_ms,
        )


@dataclass(frozen=True, slots=True)
class MissingWork:
    """Work that learners have reported, and that was never merged."""

    share: float
    """Of all that was trained."""
    learners: int


@dataclass(frozen=True, kw_only=True, slots=True)
class StandingStatus:
    """A learner whose work was rejected recently, or that is excluded."""

    peer: PeerId
    host: str
    state: str
    weight: float
    """The factor by which the learner's standing scales its weight in a merge."""
    rejected: int
    reason: Text


@dataclass(frozen=True, kw_only=True, slots=True)
class TrainingStatus:
    """A learner's own totals, across restarts."""

    step: int
    tokens: int
    loss: float | None
    final_value: float | None = None
    """The selected metric, if the script has reported it since the run's end."""
    is_waiting: bool = False
    """Whether it stands at its limit."""


@dataclass(frozen=True, kw_only=True, slots=True)
class RoundStatus:
    """A round that has ended in a commit."""

    round: int
    fragment: FragmentId
    version: Version
    seq: Seq
    participants: int
    live: int
    quorum_wait_ms: int
    grace_ms: int
    reason: Text
    is_empty: bool = False


@dataclass(frozen=True, kw_only=True, slots=True)
class Waiting:
    """What a fragment is waiting for."""

    fragment: FragmentId
    reason: Text
    due_ms: int | None = None
    """The time until the fragment's next round opens, if only the schedule delays that round."""
    open_ms: int | None = field(default=None, compare=False)
    """The age of the fragment's round, if one is open."""


BottleneckKind = Literal["ingress", "egress", "merging", "downlinks", "uplinks", "latency"]


@dataclass(frozen=True, kw_only=True, slots=True)
class Bottleneck:
    """What keeps an overloaded run from merging every fragment once in H steps."""

    kind: BottleneckKind
    since: MonoMs
    slowdown: float
    """The time of a sweep at the bottleneck's full rate, as a multiple of H steps."""
    learners: int
    needed_bytes_per_s: int
    """The rate that one learner's transfers need in the limited direction, or 0 if merging is the bottleneck."""
    interval_steps: int
    """A value of H that the bottleneck can carry."""
    slow_learners: tuple[PeerId, ...] = ()
    """The learners whose links or distance are the bottleneck. Empty if the servers are."""
    round_trip_ms: int = 0
    """The median learner's round trip to the syncer, as far as the rounds show it."""


@dataclass(frozen=True, kw_only=True, slots=True)
class SlowStandby:
    """A standby that merges fewer fragments than its even share, because its rounds delayed the run."""

    peer: PeerId
    fragments_max: int
    round_ms: int
    """How long its rounds took, or had taken when the syncer gave up."""
    syncer_round_ms: int


@dataclass(frozen=True, kw_only=True, slots=True)
class FragmentTokens:
    """A learner's token counts for one fragment."""

    trained: int
    merged: int
    in_flight: int
    carried: int
    restored: int
    """The part of `carried` that came from the checkpoint that this process resumed from."""
    version: Version
    """The version that the learner last adopted."""


@dataclass(frozen=True, kw_only=True, slots=True)
class PeerStatus:
    """The state of one peer at one moment."""

    role: str
    branch: BranchId
    lineage: int
    """The number of the reform that began the branch, or 0 for the first branch."""
    term: Term
    seq: Seq
    finished: Text | None
    num_commits: int
    tokens_total: int
    progress: float
    rules: RunRules
    """The rules in force after the durable entries."""
    amended: tuple[Amended, ...]
    """The amendments that are still in force."""
    heldout: tuple[tuple[Seq, float], ...]
    versions: tuple[Version, ...]
    num_elements: int = 0
    """The trained parameters."""
    plan: FleetPlan | None = None
    is_limit_at_servers: bool = False
    """On the syncer: whether the servers' link limits the plan's interval, instead of the learners' own."""
    totals: tuple[Totals, ...] = ()
    contributors: tuple[Contributor, ...] = ()
    timeline: tuple[RoundStatus, ...] = ()
    deadline_ms: int | None = None
    """On the syncer: the time left until the stop rule's time limit, once its clock has started."""
    learners: tuple[LearnerStatus, ...] = ()
    metrics: tuple[MetricValue, ...] = ()
    """On the syncer: the medians of what the learners' scripts last reported."""
    standings: tuple[StandingStatus, ...] = ()
    rounds: tuple[RoundStatus, ...] = ()
    waiting: tuple[Waiting, ...] = ()
    bottleneck: tuple[Bottleneck, int] | None = None
    """On the syncer of an overloaded run: the bottleneck, and for how many milliseconds there has been one."""
    collectors: tuple[Collector, ...] = ()
    slow_standbys: tuple[SlowStandby, ...] = ()
    tokens: tuple[FragmentTokens, ...] = ()
    uplink: Text = ""
    """On a learner: its description of its upload and download speeds."""
    training: TrainingStatus | None = None
    """On a learner: its own totals."""
    election: ElectionStatus | None = None
    damage: Damage | None = None
    missing_work: MissingWork | None = None
    """On the syncer that has finished the run."""
