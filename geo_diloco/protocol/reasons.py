"""Define the core's reasons, activities and log notes as codes with typed fields.

The core builds a `Reason` by calling a code, as in `Why.TERM_OVER(3, 4)`, and tests one with `Why.TERM_OVER.matches`.
`common/wording.py` turns reasons into sentences. Tapes hash the names of codes and fields, and status reports show the
codes, so do not rename them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from geo_diloco.manifest import PeerId


@dataclass(frozen=True, slots=True)
class Reason:
    """A code and the values of its fields."""

    code: str
    fields: tuple[tuple[str, Any], ...] = ()

    def get(self, name: str) -> Any:
        """Return the value of a field, or None if the code has no such field."""
        return dict(self.fields).get(name)

    @classmethod
    def __get_pydantic_core_schema__(cls, *_: object) -> dict[str, str]:
        """Make parsers accept only strings: a reason is sent and stored as its sentence."""
        return {"type": "str"}


Text = Reason | str
"""A reason from this core, or a sentence from a handler, another peer or the stored chain. Never branch on a string."""


class Code[*Fields]:
    """A kind of reason. Its name is that of its attribute in `Why`, in lower case."""

    def __init__(self, *field_names: str) -> None:
        self.field_names = field_names

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = name.lower()

    def __call__(self, *values: *Fields) -> Reason:
        return Reason(self.name, tuple(zip(self.field_names, values, strict=True)))

    def matches(self, text: Text | None) -> bool:
        return code_of(text) == self.name


def code_of(text: Text | None) -> str:
    """Return the code of a reason, or "" for a plain string."""
    return text.code if isinstance(text, Reason) else ""


def all_of(*texts: Text) -> Text:
    """Combine the texts that are not empty."""
    parts = tuple(text for text in texts if text)
    return Why.ALL(parts) if len(parts) > 1 else parts[0] if parts else ""


class Why:
    """All codes, each with the types and names of its fields."""

    # Amendments and access policies
    TOO_MANY_REVOKED = Code[int, int]("limit", "count")
    TOO_MANY_KEPT = Code[int, int]("limit", "count")
    TOO_MANY_PARDONS = Code[int, int]("limit", "count")
    POLICY_SERIAL_INVALID = Code[()]()
    AMENDMENT_EMPTY = Code[()]()
    TOO_MANY_CODECS = Code[str, int, int]("name", "count", "limit")
    BLOCK_SIZE_INVALID = Code[str, int]("name", "block")
    DENSITY_OUT_OF_RANGE = Code[str, float, float, float]("name", "density", "low", "high")
    VALUE_OUT_OF_RANGE = Code[str, float, float, float]("name", "value", "low", "high")
    ETA_OR_MU_INVALID = Code[()]()
    LEARNING_RATE_ZERO = Code[()]()
    AMENDMENT_KEY_WRONG = Code[()]()
    AMENDMENT_BRANCH_WRONG = Code[str, str, str]("run", "branch", "current_branch")
    AMENDMENT_AFTER_END = Code[Text]("reason")
    AMENDMENT_NUMBER_WRONG = Code[int, int]("number", "expected")
    SCRIPT_SETS_RATE = Code[()]()
    INTERVAL_FIXED = Code[()]()
    BATCH_FIXED = Code[()]()
    WEIGHTS_INVALID = Code[float]("high")
    WEIGHTS_MISCOUNTED = Code[int, int]("count", "sources")
    TOO_MANY_REWEIGHTINGS = Code[int]("limit")
    TOO_MANY_EXCLUDED = Code[int]("limit")
    AMENDMENT_PENDING = Code[int]("number")
    AMENDMENT_REFUSED = Code[int, Text]("number", "reason")

    # Entries that cannot extend the chain
    SEQ_GAP = Code[int, int]("seq", "previous")
    OTHER_CHAIN = Code[int, str, str]("seq", "parent", "head")
    ENTRY_BRANCH_WRONG = Code[str, str]("branch", "current_branch")
    RUN_FINISHED = Code[()]()
    FOUND_MISPLACED = Code[()]()
    FOUND_INVALID = Code[()]()
    TERM_NOT_HIGHER = Code[int, int]("term", "previous")
    REFORM_OUT_OF_ORDER = Code[int, int]("lineage", "previous")
    REFORM_INVALID = Code[int, int, int]("lineage", "previous", "term")
    REFORM_NOT_BY_OWNER = Code[()]()
    REFORM_ROSTER_INVALID = Code[()]()
    TERM_NOT_CURRENT = Code[int, int]("term", "current")
    TERM_NOT_OPENED = Code[int, int]("term", "seq")
    AMENDMENT_OUT_OF_ORDER = Code[int, int]("number", "previous")
    AMENDMENT_NOT_BY_OWNER = Code[()]()
    COMMIT_FRAGMENT_UNKNOWN = Code[int, int]("fragment", "fragments")
    VERSION_GAP = Code[int, int, int]("version", "fragment", "previous")
    MOMENTUM_TOO_HIGH = Code[float, float | None, float]("mu", "rho", "mu_max")
    STEPS_MERGED_TWICE = Code[PeerId]("peer")
    PARENT_UNKNOWN = Code[int]("seq")
    OPEN_NOT_BY_SYNCER = Code[int]("term")
    OPEN_LACKS_VOTES = Code[int, int, int]("term", "votes", "needed")
    ENTRY_NOT_BY_SYNCER = Code[int, int]("seq", "term")
    ROSTER_SIZE_INVALID = Code[int]("electors")
    ROSTER_CHANGE_TOO_LARGE = Code[int]("electors")
    DUPLICATE_ENTRY = Code[int, int]("term", "seq")
    DUPLICATE_TERM = Code[int, PeerId]("term", "peer")
    DUPLICATE_REFORM = Code[int]("lineage")

    # Following the chain
    OWN_VERSION_SUPERSEDED = Code[int, int]("fragment", "version")
    UPDATE_UNAVAILABLE = Code[int, int, Text]("version", "fragment", "reason")
    APPLY_FAILED = Code[int, int, Text, str]("version", "fragment", "reason", "cause")
    DURABLE_ENTRY_INVALID = Code[Text]("reason")
    CHAIN_INVALID = Code[Text]("reason")
    SKIPPING_AHEAD = Code[int]("seq")
    CANNOT_ROLL_BACK = Code[int]("seq")
    ENTRIES_ABANDONED = Code[int, int, int]("entries", "seq", "commits")
    LOG_TRUNCATED = Code[Text]("reason")
    ENTRY_REJECTED = Code[PeerId, Text]("peer", "reason")
    SEALED_TOO_LATE = Code[int, int]("seq", "term")
    SEAL_UNEXPECTED = Code[int]("seq")
    BRANCH_UNCONNECTED = Code[str]("branch")
    ALREADY_FOUNDED = Code[()]()
    SECOND_SNAPSHOT = Code[()]()
    RANK = Code[int, int]("seq", "term")

    # Elections
    SYNCER_GONE = Code[PeerId]("peer")
    NO_OFFERS_YET = Code[()]()
    NO_CHAIN_YET = Code[()]()
    REFORM_INCOMPLETE = Code[()]()
    DATA_LOST = Code[Reason]("rank")
    TOO_FEW_ELECTORS = Code[int, int]("online", "needed")
    CATCHING_UP = Code[int, int]("ahead", "online")
    CAN_WIN = Code[int, int, Reason]("not_ahead", "electors", "rank")
    OTHER_CANDIDATE = Code[()]()
    REQUESTING_VOTES = Code[int]("term")
    ELECTION_STARTED = Code[int, Reason]("term", "rank")
    TOO_FEW_VOTES = Code[int, int, int]("votes", "needed", "seconds")
    VOTES_SPLIT = Code[PeerId]("peer")
    ELECTION_LOST = Code[int, Text]("term", "reason")
    LAST_ATTEMPT = Code[Text]("reason")
    CHAIN_CHANGED = Code[()]()
    ELECTORS_MISSING = Code[int, tuple[PeerId, ...]]("needed", "peers")
    TERM_IMPLAUSIBLE = Code[PeerId, int]("peer", "term")
    PEER_IN_HIGHER_TERM = Code[PeerId]("peer")
    VOTES_REQUESTED = Code[PeerId]("peer")
    VOTED_FOR_OTHER = Code[PeerId, int]("peer", "term")
    TERM_RAISED = Code[Text, int]("reason", "term")
    TERM_OPENED = Code[int]("term")
    BRANCH_REPLACED = Code[str]("branch")
    OTHER_BRANCH = Code[()]()
    WRONG_SYNCER = Code[PeerId, int]("peer", "term")
    FOLLOWING = Code[PeerId, int]("peer", "term")
    VOTE_REFUSED = Code[PeerId, Text]("peer", "reason")
    CANNOT_SERVE = Code[()]()
    SERVING = Code[int]("term")
    ELECTED = Code[int, int, int]("term", "votes", "electors")

    # Votes
    NO_VOTE_REQUESTED = Code[()]()
    VOTED = Code[PeerId, int]("peer", "term")
    NO_VOTE_HEAD_UNKNOWN = Code[Reason]("rank")
    NO_VOTE_SERVING = Code[int]("term")
    NO_VOTE_PROMISED = Code[Text]("reason")
    NO_VOTE_TERM_OVER = Code[int, int]("term", "current")
    NO_VOTE_ALREADY_CAST = Code[PeerId, int]("peer", "term")
    NO_VOTE_OTHER_BRANCH = Code[Reason]("rank")
    NO_VOTE_BEHIND = Code[Reason, Reason]("rank", "own_rank")
    PROMISE_AFTER_START = Code[int]("left_ms")
    PROMISE_TO_SYNCER = Code[int, int]("term", "left_ms")

    # The roster
    ADDING_ELECTORS = Code[tuple[PeerId, ...]]("peers")
    ADDING_TIE_BREAKER = Code[PeerId]("peer")
    ADDING_ELECTOR = Code[PeerId]("peer")
    REMOVING_LEAVING = Code[PeerId]("peer")
    REMOVING_UNNEEDED = Code[PeerId]("peer")
    REMOVING_SILENT = Code[PeerId]("peer")
    ROSTER_BLOCKED = Code[()]()
    ROSTER_WITH_TIE_BREAKER = Code[int, PeerId]("needed", "peer")
    ROSTER_COMPLETE = Code[int]("needed")
    FAILOVER_OFF = Code[()]()
    NEEDS_THIRD_PEER = Code[()]()
    NEEDS_THIRD_MACHINE = Code[()]()
    NEEDS_STANDBY = Code[()]()
    NEEDS_SECOND_MACHINE = Code[()]()
    STANDBY_UNREACHABLE = Code[PeerId, str]("peer", "address")
    STANDBY_DIAL_FAILED = Code[PeerId, str]("peer", "address")
    REACHED_BY_SYNCER = Code[str]("address")
    NOT_REACHED_BY_SYNCER = Code[str]("address")

    # A syncer's term
    NOT_SYNCER_OF_TERM = Code[int]("term")
    OPEN_NOT_DURABLE = Code[int]("term")
    NO_LEASE_YET = Code[int]("electors")
    LEASE_EXPIRED = Code[int, int]("elapsed_ms", "electors")
    HANDING_OVER = Code[()]()
    ELECTORS_BEHIND = Code[int]("entries")
    ROSTER_NOT_DURABLE = Code[()]()
    SEALING = Code[()]()
    LEASE_LOST = Code[int]("elapsed_ms")
    SERVICE_ENDED = Code[Text]("reason")
    HANDED_OVER = Code[PeerId]("peer")
    HANDOVER_TIMED_OUT = Code[()]()
    NO_SUCCESSOR = Code[()]()
    SUCCESSOR_UNAVAILABLE = Code[PeerId]("peer")
    LEARNERS_CUT_OFF = Code[()]()

    # Connections
    NOT_SYNCER = Code[()]()
    NOT_SYNCER_NOW = Code[()]()
    TERM_NOT_OPEN = Code[()]()
    TERM_OVER = Code[int, int]("term", "current")
    TERM_AHEAD = Code[int, int]("term", "current")
    TERM_TAKEN = Code[()]()
    BALLOT_BRANCH_WRONG = Code[str, str]("branch", "current_branch")
    MESSAGE_BRANCH_WRONG = Code[str, str]("branch", "current_branch")
    HELLO_REQUIRED = Code[()]()
    NOT_A_LEARNER = Code[()]()
    NOT_FOR_SYNCER = Code[str]("kind")
    ONLY_FOR_SYNCER = Code[str]("kind")
    WIRE_MISMATCH = Code[int, int]("version", "expected")
    LAYOUT_MISMATCH = Code[str, str]("layout", "run_layout")
    SYNCER_CHANGED = Code[int]("term")
    HELLO_UNANSWERED = Code[()]()
    BECAME_SYNCER = Code[()]()
    REFUSED = Code[str, Text]("refusal", "reason")
    REFUSED_FOR_TERM = Code[Text]("reason")

    # What a learner is doing
    STARTING = Code[()]()
    TRAINING = Code[()]()
    UPLOADING = Code[int]("fragment")
    PAUSED = Code[()]()
    PAUSED_FOR_DISK = Code[()]()
    AT_LIMIT = Code[()]()
    LEAVING = Code[()]()
    SILENT = Code[()]()
    AWAY = Code[()]()
    EXCLUDED = Code[()]()

    # A learner's links and contributions
    DOWNLINK_WASTES_WORK = Code[float, float]("rate_mbit", "needed_mbit")
    DOWNLOAD_LIMIT_WASTES_WORK = Code[float, float]("rate_mbit", "needed_mbit")
    LEARNER_BEHIND = Code[int]("rounds")
    LEARNER_DISTANT = Code[int]("round_trip_ms")
    UPDATES_LATE_FOR_MOST = Code[float, float]("rate_mbit", "needed_mbit")
    DOWNLINK_SLOW = Code[float, float]("rate_mbit", "needed_mbit")
    DOWNLINK_SLOW_FOR_CODEC = Code[float, float]("rate_mbit", "needed_mbit")
    DOWNLOAD_LIMIT_LOW = Code[float, float]("rate_mbit", "needed_mbit")
    CODEC_UNMEASURED = Code[str]("codec")
    CODEC_BEST = Code[str, float, float, float]("codec", "upload_s", "interval_s", "rate_mbit")
    CODEC_LOSSIER = Code[str, str, float, float, float]("codec", "better", "upload_s", "interval_s", "rate_mbit")
    SKIPS_ROUNDS = Code[int, float]("stride", "upload_s")
    UPLOAD_FAILED = Code[str, Text, str]("digest", "reason", "cause")
    ROUND_FRAGMENT_UNKNOWN = Code[int, int]("fragment", "fragments")
    WORK_DROPPED = Code[int, Text]("fragment", "reason")
    WORK_CARRIED = Code[int, Text]("fragment", "reason")
    ADOPTION_UNEXPECTED = Code[int]("version")

    # The syncer's decisions on contributions
    ADMITTED = Code[int]("behind")
    HELD = Code[()]()
    ALREADY_HELD = Code[()]()
    ALREADY_MERGED = Code[()]()
    KEPT_LATE = Code[int]("round")
    BASE_CONSUMED = Code[()]()
    BASE_UNKNOWN = Code[()]()
    BASE_TOO_OLD = Code[int, int]("behind", "limit")
    BECAME_TOO_OLD = Code[int]("behind")
    ROLLED_BACK = Code[()]()
    STEPS_OVERLAP = Code[()]()
    OTHER_UNDECIDED = Code[()]()
    BASE_VERSION_WRONG = Code[int, int]("version", "claimed")
    SENDER_WRONG = Code[()]()
    FRAGMENT_UNKNOWN = Code[int, int]("fragment", "fragments")
    STEP_RANGE_INVALID = Code[int, int]("first_step", "last_step")
    STEP_COUNT_INVALID = Code[int, int]("steps", "last_step")
    COUNT_TOO_LARGE = Code[int, int]("count", "limit")
    TOKEN_COUNT_INVALID = Code[int, int]("tokens", "unmerged")
    SIZE_INVALID = Code[int, int]("size", "limit")
    FRAME_INVALID = Code[Text]("reason")

    # Screening
    NOT_CLEARED = Code[()]()
    RAISES_LOSS = Code[float]("harm")
    NORM_TOO_LARGE = Code[float]("ratio")
    UNDOES_PROGRESS = Code[Text]("reason")
    OPPOSED_AND_HARMFUL = Code[()]()
    OPPOSED = Code[()]()
    UNRELATED = Code[()]()
    WORK_REJECTED = Code[int, PeerId, Text]("fragment", "peer", "reason")
    STANDING_ACCEPTED = Code[PeerId]("peer")
    STANDING_SUSPECT = Code[PeerId, int, Text]("peer", "rejected", "reason")
    STANDING_EXCLUDED = Code[PeerId, int, Text]("peer", "rejected", "reason")

    # Collectors
    COLLECTOR_ADDED = Code[PeerId, int, int]("peer", "count", "fragments")
    COLLECTOR_DROPPED = Code[PeerId, Text]("peer", "reason")
    COLLECTOR_GONE = Code[()]()
    COLLECTOR_TIMED_OUT = Code[()]()
    COLLECTOR_BYPASSED = Code[()]()
    COLLECTOR_UNREACHABLE = Code[PeerId, Text]("peer", "reason")
    SERVER_LAGS = Code[PeerId, int, int]("peer", "round_ms", "best_ms")

    # Why a fragment waits
    DUE_IN = Code[float]("due_s")
    TOO_MANY_ROUNDS = Code[int]("rounds")
    LEARNERS_PAUSED = Code[()]()
    NO_LEARNERS = Code[()]()
    NO_STEP_TIME = Code[()]()
    ROUND_OPENED = Code[()]()
    BELOW_QUORUM = Code[int, int, int]("fresh", "quorum", "live")
    BELOW_QUORUM_REJECTED = Code[Text, int]("reason", "learners")
    AWAITING_FRESH_WORK = Code[int]("late")
    GRACE_WITHOUT_ESTIMATES = Code[int]("grace_ms")
    GRACE = Code[int, int]("grace_ms", "slack_ms")
    AWAITING_UPLOADS = Code[int]("learners")
    AWAITING_LEARNERS = Code[int]("learners")
    PACED = Code[int]("learners")
    AWAITING_COMPARISON = Code[()]()
    MERGING = Code[()]()
    MERGE_FAILED = Code[int, Text, str]("fragment", "reason", "cause")
    MERGE_RETRY = Code[Text]("reason")
    CLOSING = Code[int]("learners")
    ROLLING_BACK = Code[()]()
    ROLLBACK_INTERRUPTED = Code[()]()

    # Why a round closed, or left a learner out
    ALL_DELIVERED = Code[int]("learners")
    EXPECTED_DELIVERED = Code[()]()
    QUORUM_WITHOUT_GRACE = Code[int]("quorum")
    WINDOW_OVER = Code[Text]("reason")
    ONLY_LATE_WORK = Code[int]("late")
    ONLY_LATE_WORK_GAVE_UP = Code[int, int]("late", "learners")
    CLOSING_ROUND = Code[()]()
    HANDED_IN = Code[()]()
    HANDED_IN_LATE = Code[()]()
    RUN_ENDING = Code[Text]("reason")
    ROLLBACK = Code[int]("snapshot")
    NOT_SAMPLED = Code[()]()
    NOT_ENCODED = Code[()]()
    NOT_UPLOADED = Code[()]()

    # The closing rounds
    SUPERSEDED = Code[()]()
    CLOSING_MISSED = Code[PeerId, float]("peer", "limit_s")
    CLOSED_EARLY = Code[()]()
    WORK_MISSING = Code[float, int]("share", "learners")
    PLAN_INVALID = Code[()]()

    # Why a run ended
    TIME_LIMIT = Code[float]("minutes")
    COMMIT_LIMIT = Code[int]("commits")
    SAMPLE_LIMIT = Code[int]("samples")
    SCRIPTS_ENDED = Code[()]()
    TOKEN_LIMIT = Code[int]("tokens")

    # Several reasons
    ALL = Code[tuple[Text, ...]]("parts")


CONFLICTS = frozenset(each.name for each in (Why.DUPLICATE_ENTRY, Why.DUPLICATE_TERM, Why.DUPLICATE_REFORM))
"""The codes that prove that a peer has signed two contradictory entries."""


PAUSED_CODES = (Why.PAUSED.name, Why.PAUSED_FOR_DISK.name)
