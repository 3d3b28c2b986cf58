"""Verify from the tapes that trained = merged + in flight + carried + dropped, in integers for each fragment.

Each term is computed independently. Trained tokens come from the inner steps on the learners' tapes, merged ones from
the chain, dropped ones from the replayed effects, and the rest from the accounts at the end of the replay.

A crash returns a learner's accounts to its last checkpoint. So only the drops up to that checkpoint count, and the next
process reports the later tokens as `crashed`.

A tape that is rotated, or that another revision of the core began, cannot be replayed, so its last `totals` record is
used instead. If the process was killed or still runs, unmerged work since that record counts as carried. If the chain
is compacted, the learner's own count of merged tokens replaces the commits that it has adopted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from geo_diloco.errors import TapeError
from geo_diloco.manifest import PeerId, Version
from geo_diloco.protocol.chain.ledger import id_of
from geo_diloco.protocol.events import Resumed, StepDone
from geo_diloco.protocol.messages import Commit, ContributionId, Entry
from geo_diloco.tape.record import TapeBoot, read_tape
from geo_diloco.tape.replayer import replay_boot
from geo_diloco.tape.totals import MERGED, TokenTotals


@dataclass
class FragmentBalance:
    """One learner's tokens on one fragment."""

    trained: int = 0
    merged: int = 0
    in_flight: int = 0
    carried: int = 0
    dropped: Counter[str] = field(default_factory=Counter)
    """The dropped tokens, by reason."""

    @property
    def missing(self) -> int:
        """The tokens that are unaccounted for; 0 if the accounts are correct."""
        return self.trained - self.merged - self.in_flight - self.carried - self.dropped.total()


@dataclass(frozen=True, slots=True)
class MergedWork:
    """The version in which a contribution was merged, and its credited tokens."""

    version: Version
    tokens: int


@dataclass(frozen=True, kw_only=True)
class LearnerBalance:
    peer: PeerId
    fragments: tuple[FragmentBalance, ...]


@dataclass(frozen=True, kw_only=True)
class TokenSummary:
    """The token counts of all learners together, each averaged over the fragments by their size and rounded down."""

    trained: int
    merged: int
    in_flight: int
    carried: int
    dropped: dict[str, int]
    learners: tuple[LearnerBalance, ...]

    @property
    def balances(self) -> bool:
        """Whether the tokens add up exactly for every learner and fragment."""
        return all(fragment.missing == 0 for learner in self.learners for fragment in learner.fragments)


def summarize_tokens(
    learner_tapes: Sequence[Path], chain_entries: Iterable[Entry], num_elements: Sequence[int]
) -> TokenSummary:
    """Add up a run's tokens from every learner's tape and all stored entries.

    Raises TapeError if a tape cannot be read.
    """
    return summarize_boots([list(read_tape(tape)) for tape in learner_tapes], chain_entries, num_elements)


def summarize_boots(
    learner_boots: Sequence[Sequence[TapeBoot]], chain_entries: Iterable[Entry], num_elements: Sequence[int]
) -> TokenSummary:
    """Like `summarize_tokens`, but for tapes in memory: each learner's boots, oldest first."""
    merged: Counter[tuple[PeerId, int]] = Counter()
    consumed: dict[ContributionId, MergedWork] = {}
    is_whole = True
    for seq, entry in enumerate(chain_entries):
        is_whole = is_whole and entry.header.seq == seq
        for participant in entry.participants if isinstance(entry, Commit) else ():
            assert isinstance(entry, Commit)
            merged[participant.peer, entry.fragment] += participant.tokens_unmerged
            work = MergedWork(entry.version, participant.tokens_unmerged)
            consumed[id_of(participant, entry.fragment)] = work
    learners = [
        learner
        for boots in learner_boots
        if (learner := _learner_balance(boots, len(num_elements), merged if is_whole else None, consumed)) is not None
    ]
    reasons = sorted({reason for each in learners for fragment in each.fragments for reason in fragment.dropped})
    return TokenSummary(
        trained=_run_wide([[f.trained for f in each.fragments] for each in learners], num_elements),
        merged=_run_wide([[f.merged for f in each.fragments] for each in learners], num_elements),
        in_flight=_run_wide([[f.in_flight for f in each.fragments] for each in learners], num_elements),
        carried=_run_wide([[f.carried for f in each.fragments] for each in learners], num_elements),
        dropped={
            reason: _run_wide([[f.dropped[reason] for f in each.fragments] for each in learners], num_elements)
            for reason in reasons
        },
        learners=tuple(learners),
    )


def _run_wide(tokens: Sequence[Sequence[int]], num_elements: Sequence[int]) -> int:
    weighted = sum(n * t for each in tokens for n, t in zip(num_elements, each, strict=True))
    return weighted // max(1, sum(num_elements))


def _learner_balance(
    tape: Sequence[TapeBoot],
    num_fragments: int,
    merged: Counter[tuple[PeerId, int]] | None,
    consumed: Mapping[ContributionId, MergedWork],
) -> LearnerBalance | None:
    """Return one learner's balance, or None if the tape records no training. `merged` is None if the chain was
    compacted.
    """
    boots = [part for part in tape if part.boot.role == "learner" and _has_trained(part)]
    if not boots:
        return None
    peer = boots[0].boot.peer
    if any(part.boot.peer != peer for part in boots):
        raise TapeError(f"the tape of {peer[:8]} also contains records of another peer")
    can_replay = all(part.boot.has_this_core and not part.follows_gap for part in tape)
    totals = _replayed_totals(boots) if can_replay else _recorded_totals(boots)
    own = {claim: work for claim, work in consumed.items() if claim.peer == peer}
    fragments = tuple(_fragment_balance(totals, p, own) for p in range(num_fragments))
    if merged is not None:
        for p, fragment in enumerate(fragments):
            fragment.merged = merged[peer, p]
    return LearnerBalance(peer=peer, fragments=fragments)


def _has_trained(part: TapeBoot) -> bool:
    return part.totals is not None or any(isinstance(record.event, StepDone | Resumed) for record in part.events)


def _replayed_totals(boots: Iterable[TapeBoot]) -> TokenTotals:
    totals = TokenTotals()
    for number, part in enumerate(boots):
        core = part.boot.fresh_core()
        for record, effects in replay_boot(part, core):
            totals.count(str(number), core, record.event, effects)
        if totals.boot == str(number):
            totals.read_accounts(core)
    return totals


def _recorded_totals(boots: Sequence[TapeBoot]) -> TokenTotals:
    """Return the tape's last recorded totals. They must count from its first process on."""
    totals = next((part.totals for part in reversed(boots) if part.totals is not None), None)
    if totals is None or (boots[0].totals is None and not boots[0].follows_gap):
        peer = boots[0].boot.peer[:8]
        raise TapeError(f"the tape of {peer} can't be replayed and lacks totals, so its tokens can't be counted")
    return totals


def _fragment_balance(totals: TokenTotals, p: int, own: Mapping[ContributionId, MergedWork]) -> FragmentBalance:
    """Return a fragment's balance from its last account and the commits that the learner had not yet adopted.

    Committed work in flight counts as merged, and any uncredited part as dropped. A commit of an earlier process's work
    resets the fragment, as in `Account.restart`.
    """
    account = totals.accounts[p]
    outcomes = Counter({name: tokens[p] for name, tokens in totals.outcomes.items() if tokens[p]})
    later = {
        claim: work.tokens for claim, work in own.items() if claim.fragment == p and work.version > account.version
    }
    merged = outcomes.pop(MERGED, 0) + sum(later.values())
    balance = FragmentBalance(trained=totals.trained, merged=merged, dropped=outcomes)
    credited = next((own[claim].tokens for claim in totals.undecided if claim.fragment == p and claim in own), None)
    if credited is None:
        balance.in_flight = account.in_flight
    elif credited < account.in_flight:
        balance.dropped["implausible"] += account.in_flight - credited
    unknown = sum(tokens for claim, tokens in later.items() if claim not in totals.undecided)
    unrecorded = totals.tokens - account.trained
    if not unknown:
        balance.carried = account.carried + unrecorded
    elif unrecorded and (rest := balance.in_flight + account.carried + unrecorded - unknown) >= 0:
        balance.in_flight, balance.carried = 0, rest
    else:
        balance.dropped["crashed"] += account.restored - unknown
        balance.dropped["restarted"] += account.carried + unrecorded - account.restored
    return balance
