"""Summarize a demo from the files that its processes wrote.

Losses, commits and sizes come from the founder's verified chain, and token counts from the learners' tapes. Each
learner's `summary.json` is compared with the chain. Only the traffic totals come from the status.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.text import Text

from geo_diloco.common.observability import size_text
from geo_diloco.demo.files import DemoFiles
from geo_diloco.protocol.messages import Entry
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.tape import summarize_tokens
from geo_diloco.tape.figures import ChainFigures, TokenFigures, chain_figures, token_figures

_WORD_BYTES_MAX = 4 << 20


@dataclass(frozen=True, kw_only=True)
class DemoSummary:
    """The results of a demo. The field names are the keys of the `--json` output."""

    heldout_before: float | None
    heldout_after: float | None
    tokens_trained: int
    tokens_merged: int
    tokens_in_flight: int
    tokens_carried: int
    tokens_dropped: int
    commits: int
    participants_mean: float
    bytes_per_param_up: float
    bytes_per_param_down: float
    digests_equal: bool
    run_dir: str
    finished: bool
    learners: int
    dropped_by_reason: dict[str, int]
    tokens_balance: bool
    bytes_up: int
    """The total bytes that the founder received, including control messages."""
    bytes_down: int
    quorum_wait_ms_mean: float
    grace_ms_mean: float
    elapsed_s: float

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


def summarize(files: DemoFiles, *, status: RunStatus | None, elapsed_s: float) -> DemoSummary:
    """Build the summary from the files of the demo's exited processes. Figures without data are 0 or None.

    Raises RunDirError or TapeError if the files can't be read.
    """
    learners = files.learner_dirs()
    entries = _chain(files.root)
    chain = chain_figures(entries)
    tapes = [tape for learner in learners for tape in sorted(learner.glob("tape.jsonl"))]
    tokens = TokenFigures()
    if chain.num_elements:
        tokens = token_figures(summarize_tokens(tapes, entries, chain.num_elements), chain.num_elements)
    heldout = [*chain.heldout, *_late_losses(files.root)]
    return DemoSummary(
        heldout_before=heldout[0] if heldout else None,
        heldout_after=heldout[-1] if len(heldout) > 1 else None,
        tokens_trained=tokens.trained,
        tokens_merged=tokens.merged,
        tokens_in_flight=tokens.in_flight,
        tokens_carried=tokens.carried,
        tokens_dropped=sum(tokens.dropped_by_reason.values()),
        commits=chain.commits,
        participants_mean=chain.participants_mean,
        bytes_per_param_up=chain.bytes_per_param_up,
        bytes_per_param_down=chain.bytes_per_param_down,
        digests_equal=digests_agree(chain, [_read_summary(learner) for learner in learners]),
        run_dir=str(files.root),
        finished=chain.finished,
        learners=len(learners),
        dropped_by_reason=tokens.dropped_by_reason,
        tokens_balance=tokens.balance,
        bytes_up=status.bytes_in if status is not None else 0,
        bytes_down=status.bytes_out if status is not None else 0,
        quorum_wait_ms_mean=chain.quorum_wait_ms_mean,
        grace_ms_mean=chain.grace_ms_mean,
        elapsed_s=round(elapsed_s, 1),
    )


def digests_agree(chain: ChainFigures, words: Sequence[Mapping[str, Any] | None]) -> bool:
    """Return whether every learner wrote a `summary.json` whose fragment digests match the chain.

    Each digest is compared at the version that the learner holds. If the run is finished, that must be the last
    version.
    """
    if not words:
        return False
    for word in words:
        versions = word.get("versions") if word is not None else None
        digests = word.get("state_digests") if word is not None else None
        if not isinstance(versions, list) or not isinstance(digests, list):
            return False
        if not len(versions) == len(digests) == len(chain.digests):
            return False
        for known, version, digest in zip(chain.digests, versions, digests, strict=True):
            if known.get(version) != digest or (chain.finished and version != max(known)):
                return False
    return True


def print_summary(console: Console, summary: DemoSummary) -> None:
    """Print the summary as text. Lines are not wrapped, so that the export command can be copied."""
    dropped = ", ".join(f"{reason} {number:,}" for reason, number in summary.dropped_by_reason.items())
    rows = {
        "held-out loss of Theta": f"{_loss(summary.heldout_before)} -> {_loss(summary.heldout_after)} nats/token",
        "commits": f"{summary.commits}, {summary.participants_mean:.2f} participants each, waited "
        f"{summary.quorum_wait_ms_mean:.0f} ms for work and {summary.grace_ms_mean:.0f} ms for latecomers (means)",
        "bytes per parameter": f"up {summary.bytes_per_param_up:.3f}, down {summary.bytes_per_param_down:.3f}",
        "bytes in all": f"up {size_text(summary.bytes_up)}, down {size_text(summary.bytes_down)}",
        "tokens trained": f"{summary.tokens_trained:,} = merged {summary.tokens_merged:,} + in flight "
        f"{summary.tokens_in_flight:,} + carried {summary.tokens_carried:,} + dropped {summary.tokens_dropped:,}"
        + (f" ({dropped})" if dropped else ""),
        "tokens balance": "yes" if summary.tokens_balance else "NO",
        "Theta equal on all peers": "yes" if summary.digests_equal else "NO",
        "run directory": summary.run_dir,
        "export the model": f"geo-diloco export {shlex.quote(summary.run_dir)} --to model",
    }
    for name, text in rows.items():
        console.print(Text.assemble((f"{name:>24}", "bold"), "  ", text), soft_wrap=True)


def _chain(root: Path) -> list[Entry]:
    """Read and verify the founder's chain. Return an empty list if the run was never founded."""
    from geo_diloco.runtime.storage.chain import read_entries

    return read_entries(root / "chain.jsonl") if (root / "manifest.json").exists() else []


def _late_losses(root: Path) -> list[float]:
    """Read the losses that a busy founder measured only after the chain had ended."""
    from geo_diloco.node.folder.finished import late_losses
    from geo_diloco.node.folder.rundir import RunDir

    return [loss for _, loss in late_losses(RunDir(root))]


def _read_summary(learner: Path) -> Mapping[str, Any] | None:
    """Read a learner's `summary.json`, or return None if it is missing or unreadable."""
    try:
        with (learner / "summary.json").open("rb") as file:
            word = json.loads(file.read(_WORD_BYTES_MAX))
    except (OSError, ValueError):
        return None
    return word if isinstance(word, dict) else None


def _loss(loss: float | None) -> str:
    return "-" if loss is None else f"{loss:.3f}"
