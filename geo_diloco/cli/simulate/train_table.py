"""Format the final table of `simulate train`: one row per arm, averaged over seeds."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

from rich.table import Table
from rich.text import Text

from geo_diloco.cli.tables import as_text
from geo_diloco.sim.train.differences import difference
from geo_diloco.sim.train.results import ArmResult, mean_loss

SEEDS_SHOWN = 5
"""Most seeds that get a column each. Beyond that, only the mean, lowest and highest are shown."""
MEGABYTE = 1_000_000
UNFINISHED_MAX = 0.15
"""Fraction of unmerged tokens above which the table warns that a run is too short to judge its method."""


def table(results: Sequence[ArmResult], *, with_speedup: bool = False) -> str:
    """Format the results as plain text, with one row per arm in order of first appearance."""
    grid = Table(show_edge=False, pad_edge=False)
    grid.add_column("arm", overflow="fold", max_width=60)
    seeds = list(dict.fromkeys(result.seed for result in results))
    arms = list(dict.fromkeys(result.arm for result in results))
    headings = [f"seed {seed}" for seed in seeds] if len(seeds) <= SEEDS_SHOWN else ["lowest", "highest"]
    headings += ["mean"] if len(seeds) > 1 else []
    if any(result.accuracy is not None for result in results):
        headings.append("accuracy")
    headings += ["against the first"] if len(arms) > 1 else []
    headings += ["speed-up"] if with_speedup else []
    at_equal_tokens = len({result.tokens_trained for result in results}) == 1
    if not at_equal_tokens:
        headings.append("tokens")
    headings += [
        "merged",
        "carried",
        "dropped",
        "commits",
        "participants",
        "B/param up, down",
        "MB up, down",
        "virtual",
        "wall",
    ]
    for heading in headings:
        grid.add_column(heading, justify="right", no_wrap=True)
    first = [result.heldout for result in results if result.arm == arms[0]]
    for arm in arms:
        runs = [result for result in results if result.arm == arm]
        against = [] if len(arms) == 1 else [_against(runs, None if arm == arms[0] else first)]
        speedup = [_speedup(runs)] if with_speedup else []
        grid.add_row(Text(arm), *_losses(runs), *against, *speedup, *_cells(runs, with_tokens=not at_equal_tokens))
    unbalanced = [result.arm for result in results if not result.tokens_balance]
    unit = "token" if results[0].accuracy is None else "image"
    when = f"at {results[0].tokens_trained:,} tokens trained" if at_equal_tokens else "when the budget is spent"
    lines = [f"held-out nats/{unit} of Theta {when}", as_text(grid)]
    if with_speedup:
        lines.append(
            "speed-up: the time that the fastest machine needs alone to reach the arm's loss, over the arm's time"
        )
    for arm in arms:
        if (share := _unmerged_share([result for result in results if result.arm == arm])) > UNFINISHED_MAX:
            lines.append(
                f"{arm}: {share:.0%} of its tokens weren't merged yet, so the run is too short to judge the method; "
                "raise the budget until this warning is gone"
            )
    balance = f"NO: {', '.join(unbalanced)}" if unbalanced else "yes"
    lines.append(f"tokens balance (trained = merged + in flight + carried + dropped): {balance}")
    return "\n".join(lines)


def _unmerged_share(runs: Sequence[ArmResult]) -> float:
    """Return the fraction of trained tokens that are still carried or in flight."""
    trained = sum(run.tokens_trained for run in runs)
    return sum(run.tokens_carried + run.tokens_in_flight for run in runs) / max(1, trained)


def _losses(runs: Sequence[ArmResult]) -> list[str]:
    losses = [run.heldout for run in runs]
    finite = [loss for loss in losses if loss is not None]
    shown = losses if len(losses) <= SEEDS_SHOWN else [min(finite, default=None), max(finite, default=None)]
    cells = [_loss(loss) for loss in (*shown, *([mean_loss(losses)] if len(losses) > 1 else []))]
    accuracies = [run.accuracy for run in runs if run.accuracy is not None]
    return cells + ([f"{fmean(accuracies):.1%}"] if accuracies else [])


def _against(runs: Sequence[ArmResult], first: Sequence[float | None] | None) -> str:
    """Format the mean difference in held-out loss from the first arm, paired by seed, with its 95 % margin."""
    paired = None if first is None else difference([run.heldout for run in runs], first)
    if paired is None:
        return "-"
    margin = "" if paired.margin is None else f" +- {100 * paired.margin:.2f}"
    return f"{100 * paired.mean:+.2f}{margin} %"


def _speedup(runs: Sequence[ArmResult]) -> str:
    """Format the mean speed-up, and the range of several seeds."""
    known = [run.speedup for run in runs if run.speedup is not None]
    if len(known) < len(runs):
        return "-"
    return f"{fmean(known):.2f}x" + (f" ({min(known):.2f} to {max(known):.2f})" if len(runs) > 1 else "")


def _cells(runs: Sequence[ArmResult], *, with_tokens: bool) -> list[str]:
    trained = max(1, sum(run.tokens_trained for run in runs))
    cells = [f"{fmean(run.tokens_trained for run in runs):,.0f}"] if with_tokens else []
    cells += [
        f"{sum(tokens) / trained:.1%}"
        for tokens in (
            [run.tokens_merged for run in runs],
            [run.tokens_carried + run.tokens_in_flight for run in runs],
            [run.tokens_dropped for run in runs],
        )
    ]
    up, down = fmean(run.bytes_per_param_up for run in runs), fmean(run.bytes_per_param_down for run in runs)
    mb_up, mb_down = fmean(run.bytes_up / MEGABYTE for run in runs), fmean(run.bytes_down / MEGABYTE for run in runs)
    return [
        *cells,
        f"{fmean(run.commits for run in runs):.0f}",
        f"{fmean(run.participants_mean for run in runs):.2f}",
        f"{up:.3f}, {down:.3f}",
        f"{mb_up:.1f}, {mb_down:.1f}",
        f"{fmean(run.virtual_ms for run in runs) / 1000:.0f} s",
        f"{fmean(run.wall_s for run in runs):.0f} s",
    ]


def _loss(loss: float | None) -> str:
    return "-" if loss is None else f"{loss:.4f}"
