"""Turn the core's reason codes into sentences, for logs, status reports and messages to other peers.

Behaviour and tapes do not depend on the wording.
"""

from __future__ import annotations

import dataclasses
import functools
import string
import typing
from collections.abc import Mapping
from typing import Any

from geo_diloco.protocol.reasons import Code, Reason, Text, Why


class Wording(string.Formatter):
    """Formats reasons, using a `str.format` template for each reason code.

    Templates have two extra format specifications. `ms` shows a value in milliseconds as seconds. `SEPARATOR|SPEC`
    formats each item of a tuple with SPEC, and joins the results with SEPARATOR.
    """

    def __init__(self, templates: Mapping[Code[*tuple[Any, ...]], str]) -> None:
        self.templates = {code.name: template for code, template in templates.items()}

    def text_of(self, text: Text) -> str:
        """Return the sentence for a reason. A string is returned unchanged."""
        return text if isinstance(text, str) else self.vformat(self.templates[text.code], (), dict(text.fields))

    def format_field(self, value: Any, format_spec: str) -> str:
        if isinstance(value, tuple):
            separator, _, format_spec = format_spec.partition("|")
            return separator.join(self.format_field(each, format_spec) for each in value)
        if format_spec == "ms":
            return f"{value // 1000}.{value % 1000 // 100} s"
        return format(self.text_of(value) if isinstance(value, Reason) else value, format_spec)

    def with_text(self, value: Any) -> Any:
        """Return a message, entry or effect with every reason in it replaced by its sentence."""
        if isinstance(value, Reason):
            return self.text_of(value)
        if type(value) is tuple:
            return tuple(map(self.with_text, value))
        changes = {name: self.with_text(getattr(value, name)) for name in _fields_with_reasons(value.__class__)}
        return dataclasses.replace(value, **changes) if changes else value


@functools.cache
def _fields_with_reasons(kind: Any) -> tuple[str, ...]:
    """Return the fields of a dataclass that can contain a reason, at any depth."""

    def contains(hint: Any) -> bool:
        return hint is Reason or bool(_fields_with_reasons(hint)) or any(map(contains, typing.get_args(hint)))

    hints = typing.get_type_hints(kind) if dataclasses.is_dataclass(kind) else {}
    return tuple(name for name, hint in hints.items() if contains(hint))


_TEMPLATES: dict[Code[*tuple[Any, ...]], str] = {
    # Amendments and access policies
    Why.TOO_MANY_REVOKED: "an access policy holds at most {limit} revoked peers and invites, and this one has {count}",
    Why.TOO_MANY_KEPT: (
        "at most {limit} peers can stay admitted when the token is rotated, and this access policy lists {count}"
    ),
    Why.TOO_MANY_PARDONS: "an access policy holds at most {limit} pardons, and this one has {count}",
    Why.POLICY_SERIAL_INVALID: "an access policy's serial starts at 1",
    Why.AMENDMENT_EMPTY: "the amendment changes nothing",
    Why.TOO_MANY_CODECS: "{name} lists {count} codecs, but at most {limit} are allowed",
    Why.BLOCK_SIZE_INVALID: "{name} has blocks of {block} elements; use a power of two from 16 to 4096",
    Why.DENSITY_OUT_OF_RANGE: "{name} has density {density}; use a value from {low} to {high}",
    Why.VALUE_OUT_OF_RANGE: "{name} = {value} is out of range; use a value from {low:g} to {high:g}",
    Why.ETA_OR_MU_INVALID: "eta must be above 0, and mu must be below 1",
    Why.LEARNING_RATE_ZERO: "learning_rate must be above 0",
    Why.AMENDMENT_KEY_WRONG: "it is not signed with the key of the run's owner",
    Why.AMENDMENT_BRANCH_WRONG: (
        "it is for run {run:.12} and branch {branch:.12}, but the current branch is {current_branch:.12}"
    ),
    Why.AMENDMENT_AFTER_END: "the run is finished ({reason}) and can't be amended any more",
    Why.AMENDMENT_NUMBER_WRONG: "it is number {number}, and the next amendment of this run is number {expected}",
    Why.SCRIPT_SETS_RATE: "the learners' script sets this run's learning rate; change it there, or amend eta",
    Why.INTERVAL_FIXED: "the interval cannot change in lockstep",
    Why.BATCH_FIXED: "the batch cannot change in lockstep, or where scripts load their own data",
    Why.WEIGHTS_INVALID: "each weight must be from 0 to {high:g}, and one must be above 0",
    Why.WEIGHTS_MISCOUNTED: "{count} weight(s) are given, and the run mixes {sources} source(s); give one for each",
    Why.TOO_MANY_REWEIGHTINGS: "a run's weights can change {limit} times; go on with `geo-diloco init --from`",
    Why.TOO_MANY_EXCLUDED: (
        "the names of the excluded files may have {limit} characters in all; give their source a weight of 0, or go "
        "on with `geo-diloco init --from`"
    ),
    Why.AMENDMENT_PENDING: "amendment {number} is already being appended",
    Why.AMENDMENT_REFUSED: "amendment {number} is refused: {reason}",
    # Entries that cannot extend the chain
    Why.SEQ_GAP: "entry {seq} cannot follow entry {previous}",
    Why.OTHER_CHAIN: "entry {seq} belongs to another chain: its parent is {parent:.12}, but the head is {head:.12}",
    Why.ENTRY_BRANCH_WRONG: "the entry is on branch {branch:.12}, not {current_branch:.12}",
    Why.RUN_FINISHED: "the run is finished",
    Why.FOUND_MISPLACED: (
        "the chain must begin with the entry that founds the run, and that entry may appear nowhere else"
    ),
    Why.FOUND_INVALID: "a `found` entry must be the first entry and be signed by the founder",
    Why.TERM_NOT_HIGHER: "term {term} is not above {previous}",
    Why.REFORM_OUT_OF_ORDER: "reform {lineage} cannot follow reform {previous}",
    Why.REFORM_INVALID: "reform {lineage} in term {term} cannot follow reform {previous}",
    Why.REFORM_NOT_BY_OWNER: "a reform must be signed by the run's owner",
    Why.REFORM_ROSTER_INVALID: "a reform must name a valid set of electors",
    Why.TERM_NOT_CURRENT: "term {term} was never opened; the chain is in term {current}",
    Why.TERM_NOT_OPENED: "term {term} was not opened before entry {seq}",
    Why.AMENDMENT_OUT_OF_ORDER: "amendment {number} cannot follow amendment {previous}",
    Why.AMENDMENT_NOT_BY_OWNER: "an amendment must be signed by the run's owner",
    Why.COMMIT_FRAGMENT_UNKNOWN: "the commit is for fragment {fragment}, but the run has {fragments} fragments",
    Why.VERSION_GAP: "version {version} of fragment {fragment} cannot follow version {previous}",
    Why.MOMENTUM_TOO_HIGH: (
        "the outer momentum is {mu:g}, but at most {mu_max:g} is allowed when successive updates have a cosine "
        "similarity of {rho}"
    ),
    Why.STEPS_MERGED_TWICE: "steps of learner {peer:.8} would be merged twice",
    Why.PARENT_UNKNOWN: "the parent of entry {seq} is unknown to this peer",
    Why.OPEN_NOT_BY_SYNCER: "the entry that opens term {term} is not signed by its syncer",
    Why.OPEN_LACKS_VOTES: "the entry that opens term {term} has {votes} of the {needed} votes needed",
    Why.ENTRY_NOT_BY_SYNCER: "entry {seq} is not signed by the syncer of term {term}",
    Why.ROSTER_SIZE_INVALID: "the roster of {electors} electors is empty, too large or has duplicates",
    Why.ROSTER_CHANGE_TOO_LARGE: "the roster changes by {electors} electors at once",
    Why.DUPLICATE_ENTRY: "ALARM: term {term} has two different entries with seq {seq}",
    Why.DUPLICATE_TERM: "ALARM: term {term} was already opened by {peer:.8}",
    Why.DUPLICATE_REFORM: "ALARM: two different reforms have the number {lineage}",
    # Following the chain
    Why.OWN_VERSION_SUPERSEDED: (
        "fragment {fragment}: another syncer's version {version} became durable instead of this peer's"
    ),
    Why.UPDATE_UNAVAILABLE: "no peer has update {version} of fragment {fragment} any more: {reason}",
    Why.APPLY_FAILED: "update {version} of fragment {fragment} could not be applied: {reason}",
    Why.DURABLE_ENTRY_INVALID: "ALARM: a durable entry cannot be applied: {reason}",
    Why.CHAIN_INVALID: "ALARM: this peer cannot become the syncer, because its chain is invalid: {reason}",
    Why.SKIPPING_AHEAD: "too far behind; skipping to entry {seq} and fetching its weights",
    Why.CANNOT_ROLL_BACK: "the run was restored or reformed, and this peer cannot roll back; continuing at entry {seq}",
    Why.ENTRIES_ABANDONED: (
        "the owner's reform abandoned {entries} entries after entry {seq}, {commits} of them commits"
    ),
    Why.LOG_TRUNCATED: "the stored chain was read only up to its first invalid entry: {reason}",
    Why.ENTRY_REJECTED: "rejected an entry from {peer:.8}: {reason}",
    Why.SEALED_TOO_LATE: "entry {seq} was signed after term {term} had ended, and is dropped",
    Why.SEAL_UNEXPECTED: "entry {seq} was signed without having been requested",
    Why.BRANCH_UNCONNECTED: "the run continues on branch {branch:.8}, and no stored entry leads to it",
    Why.ALREADY_FOUNDED: "this peer will not found the run again, because its folder has held a chain before",
    Why.SECOND_SNAPSHOT: "a second snapshot is ignored",
    Why.RANK: "entry {seq} of term {term}",
    # Elections
    Why.SYNCER_GONE: "the syncer {peer:.8} refuses connections, so this elector does not wait for its lease",
    Why.NO_OFFERS_YET: "no elector has been in contact yet",
    Why.NO_CHAIN_YET: "this peer has no chain yet",
    Why.REFORM_INCOMPLETE: "this peer has not downloaded the reformed chain yet",
    Why.DATA_LOST: "this peer has lost the data of {rank}",
    Why.TOO_FEW_ELECTORS: "{online} of the {needed} electors needed are online",
    Why.CATCHING_UP: "catching up: {ahead} of the {online} online electors have newer entries",
    Why.CAN_WIN: "this peer can be elected: {not_ahead} of {electors} electors have nothing newer than {rank}",
    Why.OTHER_CANDIDATE: "another peer is being elected",
    Why.REQUESTING_VOTES: "requesting votes for term {term}",
    Why.ELECTION_STARTED: "requesting votes for term {term}, with the chain up to {rank}",
    Why.TOO_FEW_VOTES: "{votes} of {needed} votes in {seconds} s",
    Why.VOTES_SPLIT: "{peer:.8} asks for votes in the same term",
    Why.ELECTION_LOST: "the election for term {term} failed: {reason}",
    Why.LAST_ATTEMPT: "last attempt: {reason}",
    Why.CHAIN_CHANGED: "the chain changed during the election",
    Why.ELECTORS_MISSING: (
        "no syncer answers, and an election needs {needed} more of these electors: {peers:, |.8}. Check this "
        "machine's connection and any relay, since the run may be going on elsewhere. Otherwise restart those "
        "electors, or see `geo-diloco status`"
    ),
    Why.TERM_IMPLAUSIBLE: "ignoring a message from {peer:.8}, whose term {term} is implausibly high",
    Why.PEER_IN_HIGHER_TERM: "{peer:.8} is in a higher term",
    Why.VOTES_REQUESTED: "{peer:.8} requests votes",
    Why.VOTED_FOR_OTHER: "this peer voted for {peer:.8} in term {term}",
    Why.TERM_RAISED: "{reason} (term {term})",
    Why.TERM_OPENED: "term {term} was opened",
    Why.BRANCH_REPLACED: "the run continues on branch {branch:.8}",
    Why.OTHER_BRANCH: "the run continues on another branch",
    Why.WRONG_SYNCER: "ALARM: {peer:.8} acts as the syncer of term {term}, which another peer won",
    Why.FOLLOWING: "{peer:.8} is the syncer of term {term}",
    Why.VOTE_REFUSED: "{peer:.8} refused: {reason}",
    Why.CANNOT_SERVE: "this peer is not a standby",
    Why.SERVING: "this peer is the syncer of term {term}",
    Why.ELECTED: "elected in term {term} by {votes} of {electors} electors",
    # Votes
    Why.NO_VOTE_REQUESTED: "no other peer has requested this peer's vote yet",
    Why.VOTED: "voted for {peer:.8} in term {term}",
    Why.NO_VOTE_HEAD_UNKNOWN: "no vote: this peer does not know {rank}",
    Why.NO_VOTE_SERVING: "no vote: this peer is the syncer of term {term}",
    Why.NO_VOTE_PROMISED: "no vote: {reason}",
    Why.NO_VOTE_TERM_OVER: "no vote: term {term} is over; the current term is {current}",
    Why.NO_VOTE_ALREADY_CAST: "no vote: already voted for {peer:.8} in term {term}",
    Why.NO_VOTE_OTHER_BRANCH: "no vote: {rank} is on another branch",
    Why.NO_VOTE_BEHIND: "no vote: the candidate has only {rank}, and this peer has {own_rank}",
    Why.PROMISE_AFTER_START: "a lease from before this peer's start may last another {left_ms:ms}",
    Why.PROMISE_TO_SYNCER: "the lease of term {term} may last another {left_ms:ms}",
    # The roster
    Why.ADDING_ELECTORS: "adding {peers:, |.8} for failover",
    Why.ADDING_TIE_BREAKER: "adding {peer:.8} as tie-breaker",
    Why.ADDING_ELECTOR: "adding {peer:.8}",
    Why.REMOVING_LEAVING: "removing {peer:.8}, which is leaving",
    Why.REMOVING_UNNEEDED: "removing {peer:.8}, which is not needed as an elector",
    Why.REMOVING_SILENT: "removing {peer:.8}, which does not answer",
    Why.ROSTER_BLOCKED: "too few electors answer to change the roster",
    Why.ROSTER_WITH_TIE_BREAKER: "any {needed} keep the run going; {peer:.8} only breaks ties",
    Why.ROSTER_COMPLETE: "any {needed} keep the run going",
    Why.FAILOVER_OFF: "failover is off (election.electors = 1)",
    Why.NEEDS_THIRD_PEER: "failover needs a learner or a second standby",
    Why.NEEDS_THIRD_MACHINE: "failover needs a learner or a second standby on a third machine",
    Why.NEEDS_STANDBY: "failover needs a standby",
    Why.NEEDS_SECOND_MACHINE: "failover needs a standby on another machine",
    Why.STANDBY_UNREACHABLE: "standby {peer:.8} is unreachable at {address}",
    Why.STANDBY_DIAL_FAILED: (
        "standby {peer:.8} is unreachable at {address}, so it can't take over: check its firewall, port forwarding "
        "and --announce"
    ),
    Why.REACHED_BY_SYNCER: "the syncer reached this standby at {address}",
    Why.NOT_REACHED_BY_SYNCER: (
        "this standby is unreachable at {address}, so it can't take over: check its firewall, port forwarding and "
        "--announce"
    ),
    # A syncer's term
    Why.NOT_SYNCER_OF_TERM: "this peer is not the syncer of term {term}",
    Why.OPEN_NOT_DURABLE: "the entry that opens term {term} is not durable yet",
    Why.NO_LEASE_YET: "no lease: a majority of {electors} electors does not answer",
    Why.LEASE_EXPIRED: "no lease for {elapsed_ms:ms}: a majority of {electors} electors does not answer",
    Why.HANDING_OVER: "handing over",
    Why.ELECTORS_BEHIND: "electors behind: {entries} entries are not durable",
    Why.ROSTER_NOT_DURABLE: "the last roster is not durable yet",
    Why.SEALING: "an entry is being signed and stored",
    Why.LEASE_LOST: "no lease for {elapsed_ms:ms}",
    Why.SERVICE_ENDED: "this peer is no longer the syncer: {reason}",
    Why.HANDED_OVER: "handed over to {peer:.8}",
    Why.HANDOVER_TIMED_OUT: "the handover took too long and is cancelled",
    Why.NO_SUCCESSOR: "not possible: no standby is online and reachable",
    Why.SUCCESSOR_UNAVAILABLE: "not possible: {peer:.8} is not a standby that is online and reachable",
    Why.LEARNERS_CUT_OFF: "too few learners can reach this syncer, so it hands over",
    # Connections
    Why.NOT_SYNCER: "this peer is not the syncer",
    Why.NOT_SYNCER_NOW: "this peer is not the syncer now",
    Why.TERM_NOT_OPEN: "this term is not open yet",
    Why.TERM_OVER: "term {term} is over; the current term is {current}",
    Why.TERM_AHEAD: "the sender is in term {term}, but this peer is still in term {current}",
    Why.TERM_TAKEN: "another peer is the syncer of that term",
    Why.BALLOT_BRANCH_WRONG: "the ballot is for branch {branch:.8}, but this peer is on {current_branch:.8}",
    Why.MESSAGE_BRANCH_WRONG: "the message is for branch {branch:.12}, but this peer is on {current_branch:.12}",
    Why.HELLO_REQUIRED: "the connection must begin with a Hello message",
    Why.NOT_A_LEARNER: "a peer that joined without training cannot contribute",
    Why.NOT_FOR_SYNCER: "a syncer does not accept {kind} messages",
    Why.ONLY_FOR_SYNCER: "only a syncer accepts {kind} messages",
    Why.WIRE_MISMATCH: "the peer uses wire version {version}, but this run uses {expected}",
    Why.LAYOUT_MISMATCH: "the peer's model has layout {layout:.12}, but this run has {run_layout:.12}",
    Why.SYNCER_CHANGED: "another peer is the syncer of term {term}",
    Why.HELLO_UNANSWERED: "no answer to the Hello message",
    Why.BECAME_SYNCER: "the peer that closed the connection is the syncer now",
    Why.REFUSED: "{refusal}: {reason}",
    Why.REFUSED_FOR_TERM: "the run continues in another term: {reason}",
    # What a learner is doing
    Why.STARTING: "starting",
    Why.TRAINING: "training",
    Why.UPLOADING: "training, uploading fragment {fragment}",
    Why.PAUSED: "paused",
    Why.PAUSED_FOR_DISK: "paused: its disk is full",
    Why.AT_LIMIT: "waiting: its part of the run is trained",
    Why.LEAVING: "leaving",
    Why.SILENT: "silent",
    Why.AWAY: "away",
    Why.EXCLUDED: "excluded",
    # A learner's links and contributions
    Why.DOWNLINK_WASTES_WORK: (
        "this learner's work is not being merged: it downloads {rate_mbit:.2g} Mbit/s, and the run's updates need "
        "{needed_mbit:.2g} Mbit/s. Stop it to save power, unless you can give it a faster link, or the run's owner "
        "raises interval_steps"
    ),
    Why.DOWNLOAD_LIMIT_WASTES_WORK: (
        "this learner's work is not being merged: --max-down allows it {rate_mbit:.2g} Mbit/s, and the run's updates "
        "alone need {needed_mbit:.2g} Mbit/s. Join again with a --max-down well above that, or without one"
    ),
    Why.UPDATES_LATE_FOR_MOST: (
        "updates arrive at {rate_mbit:.2g} Mbit/s and need {needed_mbit:.2g} Mbit/s. Most learners are behind, so the "
        "syncer's uplink is the likely cause; its owner can use a relay or raise interval_steps"
    ),
    Why.LEARNER_BEHIND: "has missed the last {rounds} merges",
    Why.LEARNER_DISTANT: (
        "too far from the syncer to join every merge: a round trip takes at least {round_trip_ms:ms}; a larger "
        "interval (H) would let it keep up"
    ),
    Why.DOWNLINK_SLOW: (
        "behind: it downloads {rate_mbit:.2g} Mbit/s, updates need {needed_mbit:.2g} Mbit/s; a larger interval (H) "
        "would let it keep up"
    ),
    Why.DOWNLINK_SLOW_FOR_CODEC: (
        "behind: it downloads {rate_mbit:.2g} Mbit/s, updates need {needed_mbit:.2g} Mbit/s; a larger interval (H) or"
        " more compression (codec.down) would let it keep up"
    ),
    Why.DOWNLOAD_LIMIT_LOW: (
        "behind: its --max-down allows {rate_mbit:.2g} Mbit/s, updates need {needed_mbit:.2g} Mbit/s; a higher limit "
        "or a larger interval (H) would let it keep up"
    ),
    Why.CODEC_UNMEASURED: "{codec}: the uplink is not measured yet",
    Why.CODEC_BEST: (
        "{codec}: an upload takes {upload_s:.3g} s of the {interval_s:.3g} s between rounds, at {rate_mbit:.3g} Mbit/s"
    ),
    Why.CODEC_LOSSIER: (
        "{codec}: {better} would take {upload_s:.3g} s of the {interval_s:.3g} s between rounds, at {rate_mbit:.3g} "
        "Mbit/s"
    ),
    Why.SKIPS_ROUNDS: "takes part in 1 of {stride} rounds: {upload_s:.3g} s per upload",
    Why.UPLOAD_FAILED: "upload of {digest:.12} failed: {reason}",
    Why.ROUND_FRAGMENT_UNKNOWN: "the syncer asked for fragment {fragment}, but the run has {fragments} fragments",
    Why.WORK_DROPPED: "the work on fragment {fragment} is dropped: {reason}",
    Why.WORK_CARRIED: "the work on fragment {fragment} was refused and is kept for a later round: {reason}",
    Why.ADOPTION_UNEXPECTED: "version {version} was adopted without having been requested",
    # The syncer's decisions on contributions
    Why.ADMITTED: "its base is {behind} versions behind",
    Why.HELD: "received and valid",
    Why.ALREADY_HELD: "already received",
    Why.ALREADY_MERGED: "already merged",
    Why.KEPT_LATE: "it missed round {round} and waits for the next",
    Why.BASE_CONSUMED: "consumed: this learner's work on that base version is already merged",
    Why.BASE_UNKNOWN: "unknown_base: its base version is not on this chain, or is too old",
    Why.BASE_TOO_OLD: "too_old: its base is {behind} versions behind, and at most {limit} are allowed",
    Why.BECAME_TOO_OLD: "too_old: its base is now {behind} versions behind",
    Why.ROLLED_BACK: "too_old: the run was rolled back",
    Why.STEPS_OVERLAP: "overlap: some of its inner steps are already merged",
    Why.OTHER_UNDECIDED: "undecided: this learner's previous contribution to the fragment is still waiting",
    Why.BASE_VERSION_WRONG: "malformed: its base is version {version}, not {claimed}",
    Why.SENDER_WRONG: "malformed: it names another peer than its sender",
    Why.FRAGMENT_UNKNOWN: "malformed: it is for fragment {fragment}, but the run has {fragments} fragments",
    Why.STEP_RANGE_INVALID: "malformed: ({first_step}, {last_step}] is not a valid range of inner steps",
    Why.STEP_COUNT_INVALID: "malformed: it claims {steps} new steps and ends at step {last_step}",
    Why.COUNT_TOO_LARGE: "malformed: it has a count of {count}, and at most {limit} is allowed",
    Why.TOKEN_COUNT_INVALID: "malformed: it claims {tokens} new tokens out of {unmerged} unmerged ones",
    Why.SIZE_INVALID: "malformed: it has {size} bytes, and 1 to {limit} are allowed",
    Why.FRAME_INVALID: "invalid: {reason}",
    # Screening
    Why.NOT_CLEARED: "its earlier work was rejected, and no audit has cleared it since",
    Why.RAISES_LOSS: "it raises the held-out loss {harm:.0%} more than the other learners' work",
    Why.NORM_TOO_LARGE: "its norm is {ratio:.0f} times the others'; check the learning rate",
    Why.UNDOES_PROGRESS: "it keeps undoing the run's progress, and {reason}",
    Why.OPPOSED_AND_HARMFUL: "it opposes the other learners' work and raises the held-out loss",
    Why.OPPOSED: "it points against the other learners' work",
    Why.UNRELATED: "its direction is unrelated to the other learners'; check the data",
    Why.WORK_REJECTED: "fragment {fragment} of learner {peer:.8}: {reason}",
    Why.STANDING_ACCEPTED: "learner {peer:.8} is in good standing again",
    Why.STANDING_SUSPECT: (
        "learner {peer:.8} is suspect after {rejected} rejected contributions (last: {reason}); it has less weight "
        "and no leased data until it delivers good work"
    ),
    Why.STANDING_EXCLUDED: (
        "learner {peer:.8} is excluded after {rejected} rejected contributions (last: {reason}); the run's owner can "
        "undo this with `geo-diloco pardon RUN_DIR {peer:.8}`"
    ),
    # Collectors
    Why.COLLECTOR_ADDED: "standby {peer:.8} now merges {count} of the {fragments} fragments",
    Why.COLLECTOR_DROPPED: "the other servers take over the fragments of standby {peer:.8}: {reason}",
    Why.COLLECTOR_GONE: "it has left, is not reachable or was revoked",
    Why.COLLECTOR_TIMED_OUT: "it did not finish a merge in time",
    Why.COLLECTOR_BYPASSED: "most learners cannot upload to it",
    Why.COLLECTOR_UNREACHABLE: "an upload to standby {peer:.8} failed, so it goes to the syncer instead: {reason}",
    Why.SERVER_LAGS: (
        "server {peer:.8} gets fewer fragments, because its rounds take {round_ms:ms} and another server's {best_ms:ms}"
    ),
    # Why a fragment waits
    Why.DUE_IN: "due in {due_s:.1f} s",
    Why.TOO_MANY_ROUNDS: "the next round is due, but {rounds} rounds are still open",
    Why.LEARNERS_PAUSED: "learners are paused",
    Why.NO_LEARNERS: "no learner is connected",
    Why.NO_STEP_TIME: "no learner has reported its step time yet",
    Why.ROUND_OPENED: "opened",
    Why.BELOW_QUORUM: "quorum: {fresh} of {quorum} fresh, {live} live",
    Why.BELOW_QUORUM_REJECTED: "{reason}; learners whose work was rejected: {learners}",
    Why.AWAITING_FRESH_WORK: "only late work so far: {late} contributions",
    Why.GRACE_WITHOUT_ESTIMATES: "grace {grace_ms} ms, no estimates yet",
    Why.GRACE: "grace {grace_ms} ms of {slack_ms} ms slack",
    Why.AWAITING_UPLOADS: "{learners} still uploading",
    Why.AWAITING_LEARNERS: "{learners} expected are on their way",
    Why.PACED: "the links are overloaded, so the round waits for {learners} more learners",
    Why.AWAITING_COMPARISON: "waiting for other learners' work to compare with",
    Why.MERGING: "merging",
    Why.MERGE_FAILED: "fragment {fragment}: {reason}",
    Why.MERGE_RETRY: "the merge failed and is tried again: {reason}",
    Why.ROLLING_BACK: "rolling back",
    Why.ROLLBACK_INTERRUPTED: (
        "a rollback was interrupted; the owner must repeat `geo-diloco rollback`, or add --cancel"
    ),
    # Why a round closed, or left a learner out
    Why.ALL_DELIVERED: "all {learners} who could deliver have",
    Why.EXPECTED_DELIVERED: "everyone expected has delivered",
    Why.QUORUM_WITHOUT_GRACE: "quorum of {quorum}, no grace",
    Why.WINDOW_OVER: "window over: {reason}",
    Why.ONLY_LATE_WORK: "only late work: {late} contributions",
    Why.ONLY_LATE_WORK_GAVE_UP: "only late work: {late} contributions, {learners} never deliver",
    Why.CLOSING: "closing round, waiting for {learners} learner(s)",
    Why.CLOSING_ROUND: "closing round",
    Why.SUPERSEDED: "the closing round takes it together with the last steps",
    Why.CLOSING_MISSED: "{peer:.8} did not deliver its last work within {limit_s:.0f} s, so the run closes without it",
    Why.CLOSED_EARLY: "some of the last work was not merged, so training goes on until the stop rule holds",
    Why.WORK_MISSING: "the final model lacks {share:.1%} of the training, which {learners} learner(s) did not deliver",
    Why.PLAN_INVALID: "a plan with a value out of range was ignored; please report this as a bug",
    Why.HANDED_IN: "handed in",
    Why.HANDED_IN_LATE: "only late work: handed in",
    Why.RUN_ENDING: "the run ends: {reason}",
    Why.ROLLBACK: "rollback to snapshot {snapshot}",
    Why.NOT_SAMPLED: "not sampled yet",
    Why.NOT_ENCODED: "encoding",
    Why.NOT_UPLOADED: "uploading",
    # Why a run ended
    Why.TIME_LIMIT: "{minutes:g} minutes are over",
    Why.COMMIT_LIMIT: "{commits} commits made",
    Why.SAMPLE_LIMIT: "budget of {samples} samples reached",
    Why.SCRIPTS_ENDED: "the learners' scripts have ended",
    Why.TOKEN_LIMIT: "token budget of {tokens} reached",
    # Several reasons
    Why.ALL: "{parts:; |}",
}
WORDING = Wording(_TEMPLATES)
text_of, with_text = WORDING.text_of, WORDING.with_text

_BRIEF_TEMPLATES: dict[Code[*tuple[Any, ...]], str] = {
    Why.TERM_NOT_HIGHER: "the entry comes from an outdated election",
    Why.REFORM_INVALID: "reform {lineage} cannot follow reform {previous}",
    Why.TERM_NOT_CURRENT: "the entry does not come from the current syncer",
    Why.TERM_NOT_OPENED: "no syncer was elected before entry {seq}",
    Why.OPEN_NOT_BY_SYNCER: "a new syncer's first entry is not signed by it",
    Why.OPEN_LACKS_VOTES: "a new syncer's first entry has {votes} of the {needed} votes needed",
    Why.ENTRY_NOT_BY_SYNCER: "entry {seq} is not signed by the syncer",
    Why.DUPLICATE_ENTRY: "ALARM: a syncer has signed two different entries with seq {seq}",
    Why.DUPLICATE_TERM: "ALARM: this election was already won by {peer:.8}",
    Why.SEALED_TOO_LATE: "entry {seq} was signed after this peer had stopped serving, and is dropped",
    Why.RANK: "entry {seq}",
    Why.REQUESTING_VOTES: "requesting votes",
    Why.ELECTION_STARTED: "requesting votes, with the chain up to {rank}",
    Why.VOTES_SPLIT: "{peer:.8} asks for votes at the same time",
    Why.ELECTION_LOST: "the election failed: {reason}",
    Why.TERM_IMPLAUSIBLE: "ignoring a message from {peer:.8}, which claims implausibly many elections",
    Why.PEER_IN_HIGHER_TERM: "{peer:.8} knows of a later election",
    Why.VOTED_FOR_OTHER: "this peer voted for {peer:.8}",
    Why.TERM_RAISED: "{reason}",
    Why.TERM_OPENED: "a new syncer was elected",
    Why.WRONG_SYNCER: "ALARM: {peer:.8} acts as the syncer, although another peer was elected",
    Why.FOLLOWING: "{peer:.8} is the syncer",
    Why.VOTE_REFUSED: "{peer:.8} refused its vote",
    Why.SERVING: "this peer is the syncer",
    Why.ELECTED: "elected by {votes} of {electors} electors",
    Why.VOTED: "voted for {peer:.8}",
    Why.NO_VOTE_SERVING: "no vote: this peer is the syncer",
    Why.NO_VOTE_TERM_OVER: "no vote: that election is over",
    Why.NO_VOTE_ALREADY_CAST: "no vote: already voted for {peer:.8}",
    Why.PROMISE_TO_SYNCER: "the last syncer's lease may last another {left_ms:ms}",
    Why.NOT_SYNCER_OF_TERM: "this peer is not the syncer",
    Why.OPEN_NOT_DURABLE: "the new syncer's first entry is not durable yet",
    Why.TERM_NOT_OPEN: "the syncer is not ready yet",
    Why.TERM_OVER: "a newer syncer has been elected",
    Why.TERM_AHEAD: "the sender knows of a later election",
    Why.TERM_TAKEN: "another peer is the syncer",
    Why.SYNCER_CHANGED: "another peer is the syncer",
    Why.REFUSED_FOR_TERM: "the run's syncer has changed",
    Why.BELOW_QUORUM: "too few learners have sent their work",
    Why.GRACE_WITHOUT_ESTIMATES: "waiting briefly for more learners",
    Why.GRACE: "waiting briefly for more learners",
    Why.QUORUM_WITHOUT_GRACE: "enough learners have delivered",
}
"""The sentences for default views, which do not speak of quorum, grace or terms. Chains never hold them."""
BRIEF_WORDING = Wording(_TEMPLATES | _BRIEF_TEMPLATES)
brief_text_of = BRIEF_WORDING.text_of
_NESTING = (Why.ALL, Why.LAST_ATTEMPT, Why.DATA_LOST, Why.BELOW_QUORUM_REJECTED, Why.WINDOW_OVER)
_DETAILED_CODES = frozenset(code.name for code in (*_BRIEF_TEMPLATES, *_NESTING, Why.CAN_WIN))


def brief_sentence(sentence: str, code: str, *, otherwise: str) -> str:
    """Return a status's sentence for a default view. A status lacks the fields, so `otherwise` may have to do."""
    if code not in _DETAILED_CODES:
        return sentence
    template = BRIEF_WORDING.templates[code]
    return otherwise if "{" in template else template
