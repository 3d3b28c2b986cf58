"""Say whether a run's relay works, and whether it is what slows the run down."""

from __future__ import annotations

from geo_diloco.runtime.wire.status import RelayInfo, RunStatus

SATURATED_SHARE = 0.8
"""A relay is saturated if its limit or its processor is in use for this share of the time."""
HELD_SHARE_OVERLOADED = 0.3
"""In an overloaded run, the limit is to blame from this share on. Traffic comes in bursts, between which it idles."""
MEASURED_S_MIN = 30.0


def bottleneck_texts(status: RunStatus) -> tuple[str, str] | None:
    """Return the cause and the remedy if the relay is the bottleneck."""
    relay = status.relay
    if relay is None or relay.measured_s < MEASURED_S_MIN:
        return None
    held_max = SATURATED_SHARE if status.bottleneck is None else HELD_SHARE_OVERLOADED
    steps = (status.bottleneck and status.bottleneck.interval_steps) or "N"
    interval = f"lengthen the interval with `geo-diloco amend RUN_DIR --set interval_steps={steps}`"
    if relay.held_share >= held_max:
        cause = (
            f"The relay's limit of {_mbit(relay.limit_bytes_per_s)} holds this run back "
            f"{relay.held_share:.0%} of the time."
        )
        return cause, f"Raise the bootstrap's --max-up, or {interval}."
    if relay.busy_share >= SATURATED_SHARE:
        return f"The relay's processor is {relay.busy_share:.0%} busy.", f"Use a faster server, or {interval}."
    return None


def load_text(status: RunStatus, relay: RelayInfo) -> str:
    """Describe the relay's load in a clause that follows its address."""
    if relay.problem:
        return "is not in use now"
    if not relay.measured_s:
        return "has not reported its load yet"
    carries = f"carries {_mbit(relay.bytes_per_s)} for this run"
    if bottleneck_texts(status):
        return f"{carries}, and is the bottleneck"
    if status.bottleneck is not None and status.bottleneck.code in ("egress", "ingress", "downlinks", "uplinks"):
        return f"{carries}; its limit and processor are not the bottleneck, but its link may be"
    return f"{carries}, and is not the bottleneck" if relay.measured_s >= MEASURED_S_MIN else carries


def _mbit(bytes_per_s: int) -> str:
    mbit = 8e-6 * bytes_per_s
    return f"{mbit:,.{0 if mbit >= 100 else 2}f} Mbit/s"
