"""Compute the results of `benchmarks.parts failover` from its chains, tapes, summaries and step records.

All processes ran on one machine, so they share a clock. A commit counts from when a learner is told that it is durable,
because before that it can be lost and nobody adopts it. Sealing times are reported as well.
"""

from __future__ import annotations

import json
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.parts.steps import StepCall, read_steps
from benchmarks.support.percentiles import percentile
from geo_diloco.errors import GeoDilocoError
from geo_diloco.protocol.events import Applied, Received, Sealed
from geo_diloco.protocol.messages import Commit, Durable, Entry, Found
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.tape import read_tape, summarize_tokens


@dataclass(frozen=True, kw_only=True)
class Change:
    """One kill or handover of the syncer."""

    who: str
    term: int
    at_ms: int
    seen_s: float = 0.0
    """Seconds from the kill or handover until a status request first showed a commit by the new syncer."""


@dataclass(frozen=True, kw_only=True)
class CommitTimes:
    """When a commit of the final chain was sealed, and when a learner was told that it is durable."""

    term: int
    seq: int
    sealed_ms: int
    durable_ms: int


@dataclass(frozen=True, kw_only=True)
class Gap:
    """The time from a kill or handover to the successor's first commit."""

    sealed_s: float
    durable_s: float
    from_ms: int
    until_ms: int


def failover_figures(
    folder: Path,
    *,
    reachable: Sequence[str],
    learners: Sequence[str],
    kills: Sequence[Change],
    handovers: Sequence[Change],
) -> dict[str, Any]:
    """Compute the results of `failover --json`. Raise RunDirError or TapeError for an unreadable file."""

    chains = [read_entries(folder / name / "chain.jsonl") for name in reachable]
    entries = max(chains, key=len)
    commits = [entry for entry in entries if isinstance(entry, Commit)]
    found = entries[0]
    assert isinstance(found, Found)
    observed = read_observations(folder, reachable=reachable, learners=learners)
    times = commit_times(commits, sealed=observed.sealed, durable=observed.durable)
    after_kills = [gap_after(kill, times, since_ms=kill.at_ms) for kill in kills]
    after_handovers = [gap_after(each, times, since_ms=None) for each in handovers]
    steps = [call for name in learners for call in read_steps(folder / f"{name}.steps")]
    tokens = summarize_tokens([folder / name / "tape.jsonl" for name in learners], entries, found.num_elements)
    return {
        **_gap_figures("kill_to_commit", after_kills),
        **_gap_figures("handover_gap", after_handovers),
        "ordinary_gap_s_p95": _ordinary_gap_s(times),
        **step_figures("failover_step", [call for call in steps if _is_during(call, after_kills)]),
        **step_figures("step", steps),
        "commits": len(commits),
        "terms": len({commit.header.term for commit in commits}),
        "durable_commits_seen": len(observed.applied),
        "durable_commits_lost": len(observed.applied - {commit_key(commit) for commit in commits}),
        "one_chain": all(is_one_chain(chain, entries) for chain in chains),
        "digests_equal": digests_equal(
            commits, found, [read_summary(folder / name) for name in (*reachable, *learners)]
        ),
        "tokens_trained": tokens.trained,
        "tokens_merged": tokens.merged,
        "tokens_balance": tokens.balances,
        "rows": [asdict(each) | asdict(gap) for each, gap in zip(kills, after_kills, strict=True)],
        "handover_rows": [asdict(each) | asdict(gap) for each, gap in zip(handovers, after_handovers, strict=True)],
    }


# ---- Tapes

CommitKey = tuple[int, int, str]
"""A commit's fragment, version and state digest."""


@dataclass
class FailoverObservations:
    """Events collected from all tapes."""

    sealed: dict[tuple[int, int], int]
    """Sealing time in milliseconds, by (term, seq)."""
    durable: list[tuple[int, int]]
    """The time and sequence number of each `Durable` message that a learner received."""
    applied: set[CommitKey]
    """The commits that any peer applied, and thus treated as durable."""


def read_observations(folder: Path, *, reachable: Sequence[str], learners: Sequence[str]) -> FailoverObservations:
    """Collect the events on the named peers' tapes. Raise TapeError if one is unreadable."""
    observed = FailoverObservations({}, [], set())
    for name in (*reachable, *learners):
        for boot in read_tape(folder / name / "tape.jsonl"):
            for record in boot.events:
                event = record.event
                if isinstance(event, Sealed):
                    observed.sealed[event.term, event.seq] = record.at
                elif isinstance(event, Applied):
                    observed.applied.add((event.fragment, event.version, event.state_digest))
                elif isinstance(event, Received) and isinstance(event.message, Durable) and name in learners:
                    observed.durable.append((record.at, event.message.seq))
    observed.durable.sort()
    return observed


def commit_times(
    commits: Iterable[Commit], *, sealed: dict[tuple[int, int], int], durable: Sequence[tuple[int, int]]
) -> list[CommitTimes]:
    """Return the times of the commits that are known to be sealed and durable, in chain order.

    `durable` holds (milliseconds, seq) pairs, earliest first.
    """
    first_notices: list[tuple[int, int]] = []
    for at, seq in durable:
        if not first_notices or seq > first_notices[-1][1]:
            first_notices.append((at, seq))
    times: list[CommitTimes] = []
    waiting = iter(first_notices)
    notice = next(waiting, None)
    for commit in commits:
        header = commit.header
        while notice is not None and notice[1] < header.seq:
            notice = next(waiting, None)
        if notice is None:
            break
        if (header.term, header.seq) in sealed:
            sealed_ms = sealed[header.term, header.seq]
            times.append(CommitTimes(term=header.term, seq=header.seq, sealed_ms=sealed_ms, durable_ms=notice[0]))
    return times


def gap_after(change: Change, times: Sequence[CommitTimes], *, since_ms: int | None) -> Gap:
    """Measure the gap until the first commit of a term after `change`. Raise GeoDilocoError if there is none.

    The gap starts at `since_ms`, or if that is None, at the previous syncer's last commit.
    """
    first = next((at for at in times if at.term > change.term), None)
    last = next((at for at in reversed(times) if at.term <= change.term), None)
    if first is None or (since_ms is None and last is None):
        raise GeoDilocoError(f"the syncer {change.who} of term {change.term} left, and no later term made a commit")
    sealed_from = durable_from = since_ms or 0
    if since_ms is None and last is not None:
        sealed_from, durable_from = last.sealed_ms, last.durable_ms
    return Gap(
        sealed_s=(first.sealed_ms - sealed_from) / 1000,
        durable_s=(first.durable_ms - durable_from) / 1000,
        from_ms=durable_from,
        until_ms=first.durable_ms,
    )


def is_one_chain(shorter: Sequence[Entry], longer: Sequence[Entry]) -> bool:
    return list(shorter) == list(longer[: len(shorter)])


def commit_key(commit: Commit) -> CommitKey:
    return commit.fragment, commit.version, commit.state_digest


def digests_equal(commits: Sequence[Commit], found: Found, summaries: Sequence[dict[str, Any]]) -> bool:
    """Return whether every peer's summary has the chain's digest for its version of each fragment."""
    known = {commit_key(commit) for commit in commits}
    known |= {(p, 0, digest) for p, digest in enumerate(found.state_digests)}
    return all(
        len(summary.get("versions", ())) == len(found.state_digests)
        and {(p, *each) for p, each in enumerate(zip(summary["versions"], summary["state_digests"], strict=True))}
        <= known
        for summary in summaries
    )


def read_summary(run_dir: Path) -> dict[str, Any]:
    """Read a peer's summary.json, or return an empty dict if it wrote none."""
    try:
        summary = json.loads((run_dir / "summary.json").read_bytes())
    except (OSError, ValueError):
        return {}
    return summary if isinstance(summary, dict) else {}


# ---- Statistics

_SHARES = {"p50": 0.5, "p99": 0.99, "p999": 0.999}


def step_figures(name: str, calls: Sequence[StepCall]) -> dict[str, Any]:
    """Summarise the wall and CPU time of `Learner.step` calls, and the blocking functions that they entered."""
    took_ms, cpu_ms = [call.took_us / 1000 for call in calls], [call.cpu_us / 1000 for call in calls]
    return {
        f"{name}_calls": len(calls),
        **{f"{name}_ms_{key}": percentile(took_ms, share) for key, share in _SHARES.items()},
        f"{name}_ms_max": max(took_ms, default=0.0),
        f"{name}_cpu_ms_p999": percentile(cpu_ms, _SHARES["p999"]),
        f"{name}_cpu_ms_max": max(cpu_ms, default=0.0),
        f"{name}_calls_that_waited": sum(bool(call.waits) for call in calls),
        f"{name}_waited_for": sorted({name for call in calls for name in call.waits}),
    }


def _gap_figures(name: str, gaps: Sequence[Gap]) -> dict[str, Any]:
    figures: dict[str, Any] = {f"{name}_count": len(gaps)}
    for kind, values in (("", [gap.durable_s for gap in gaps]), ("_sealed", [gap.sealed_s for gap in gaps])):
        figures[f"{name}{kind}_s_median"] = statistics.median(values) if values else 0.0
        figures[f"{name}{kind}_s_p95"] = percentile(values, 0.95)
        figures[f"{name}{kind}_s_max"] = max(values, default=0.0)
    return figures


def _ordinary_gap_s(times: Sequence[CommitTimes]) -> float:
    """Return the 95th percentile of the time between two commits of one term."""
    return percentile([(b.durable_ms - a.durable_ms) / 1000 for a, b in pairwise(times) if a.term == b.term], 0.95)


def _is_during(call: StepCall, gaps: Sequence[Gap]) -> bool:
    return any(gap.from_ms <= call.began_ms <= gap.until_ms for gap in gaps)
