"""Where every trained token went, by the tapes: trained = merged + in flight + carried + dropped.

Each term is summed on its own, none is the remainder of the others: what was trained from the inner steps on the
learners' tapes, what was merged from the chain, what was dropped from the effects that a replay gives again, and what
is in flight or carried from the books that the replay ends with. Accounts are per fragment, in integers.

A process that dies takes its books back to its last checkpoint. So of a boot that was resumed from, only the drops up
to that checkpoint stand; what came after is covered by the next boot's `crashed`.

A rotated tape cannot be replayed to its end, so its last `totals` record stands in. If the process was killed or still
runs, unmerged work since that record counts as carried. With a compacted chain, the learner's own count of merged
tokens stands in for the commits that it has adopted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile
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
    """By reason."""

    @property
    def missing(self) -> int:
        """Tokens that are nowhere; 0 if the books are right."""
        return self.trained - self.merged - self.in_flight - self.carried - self.dropped.total()


@dataclass(frozen=True, slots=True)
class MergedWork:
    """What a commit took."""

    version: Version
    tokens: int


@dataclass(frozen=True, kw_only=True)
class LearnerBalance:
    peer: PeerId
    fragments: tuple[FragmentBalance, ...]


@dataclass(frozen=True, kw_only=True)
class TokenSummary:
    """Run-wide figures: floor(sum_p N_p * tokens_p / sum_p N_p) of each term, all learners together."""

    trained: int
    merged: int
    in_flight: int
    carried: int
    dropped: dict[str, int]
    learners: tuple[LearnerBalance, ...]

    @property
    def balances(self) -> bool:
        """Exactly, for every learner and fragment."""
        return all(fragment.missing == 0 for learner in self.learners for fragment in learner.fragments)


def summarize_tokens(
    learner_tapes: Sequence[Path], chain_entries: Iterable[Entry], num_elements: Sequence[int]
) -> TokenSummary:
    """Add up a run's tokens. `learner_tapes`: of every learner; `chain_entries`: all that are held.

    Raises TapeError if a tape can't be read.
    """
    return summarize_boots([list(read_tape(tape)) for tape in learner_tapes], chain_entries, num_elements)


def summarize_boots(
    learner_boots: Sequence[Sequence[TapeBoot]], chain_entries: Iterable[Entry], num_elements: Sequence[int]
) -> TokenSummary:
    """The same from tapes in memory: the boots of every learner, oldest first."""
    merged: Counter[tuple[PeerId, int]] = Counter()
    consumed: dict[ContributionId, MergedWork] = {}
    is_whole = True
    for seq, entry in enumerate(chain_entries):
        is_whole = is_whole and entry.header.seq == seq
        for participant in entry.participants if isinstance(entry, Commit) else ():
            assert isinstance(entry, Commit)
            merged[participant.peer, entry.fragment] += participant.tokens_unmerged
            taken = MergedWork(entry.version, participant.tokens_unmerged)
            consumed[id_of(participant, entry.fragment)] = taken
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
    """None for a tape without a learner's boots. `merged` is None if the chain was compacted."""
    boots = [part for part in tape if part.boot.role == "learner" and _has_trained(part)]
    if not boots:
        return None
    peer = boots[0].boot.peer
    if any(part.boot.peer != peer for part in boots):
        raise TapeError(f"the tape of {peer[:8]} has boots of another peer")
    totals = _recorded_totals(boots) if any(part.follows_gap for part in tape) else _replayed_totals(boots)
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
    """Add the last recorded totals to those of the first boots, if their release recorded none."""
    totals = next((part.totals for part in reversed(boots) if part.totals is not None), None)
    if totals is None:
        raise TapeError(f"the tape of {boots[0].boot.peer[:8]} has a gap and no totals, so its tokens can't be counted")
    earlier = _replayed_totals(takewhile(lambda part: part.totals is None and not part.follows_gap, boots))
    outcomes = dict(totals.outcomes)
    for name, tokens in earlier.outcomes_at(totals.origin).items():
        outcomes[name] = tuple(a + b for a, b in zip(tokens, outcomes.get(name, [0] * len(tokens)), strict=True))
    return replace(totals, trained=earlier.trained + totals.trained, outcomes=outcomes)


def _fragment_balance(totals: TokenTotals, p: int, own: Mapping[ContributionId, MergedWork]) -> FragmentBalance:
    """Take the last accounts, and book the commits that the learner had not yet adopted.

    Work in flight that a commit took is merged, and any uncredited part is dropped. A commit of an earlier process's
    work resets the fragment, as in `Account.restart`.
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
