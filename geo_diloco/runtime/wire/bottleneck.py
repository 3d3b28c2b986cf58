"""Describe an overloaded run's bottleneck, and what would lift it, for `GET /v1/status`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from geo_diloco.protocol.status import Bottleneck

AT_LIMIT = 0.7
"""The fraction of `--max-up` or `--max-down` that payload must fill for that limit to count as the bottleneck."""
PEERS_LISTED = 16
PEERS_NAMED = 4
_STANDBY = (
    "add a standby with the founder's invite.txt "
    "(`geo-diloco join invite.txt --no-train --host 0.0.0.0 --announce HOST`)"
)
_TEXTS = {
    "egress": (
        "updates reach the learners late, which points to the servers' egress: it carries {carried} of {needed} Mbit/s",
        f"give the servers a faster link or a higher --max-up, or {_STANDBY}. If their links are not full, each "
        "learner needs a downlink of {each} Mbit/s",
    ),
    "ingress": (
        "all uploads are slow, which points to the servers' ingress: it carries {carried} of {needed} Mbit/s",
        f"give the servers a faster link or a higher --max-down, or {_STANDBY}. If their links are not full, each "
        "learner needs an uplink of {each} Mbit/s",
    ),
    "downlinks": (
        "most learners get updates late, which points to their downlinks: each needs {each} Mbit/s",
        f"give those learners a faster link or a higher --max-down. If the servers' links are full at {{carried}} "
        f"Mbit/s, {_STANDBY}",
    ),
    "uplinks": (
        "most learners upload slowly, which points to their uplinks: each needs {each} Mbit/s",
        "give those learners a faster link or a higher --max-up",
    ),
    "merging": ("the servers cannot merge fast enough", f"give the syncer more cores, or {_STANDBY}"),
    "latency": (
        "a round trip to most learners takes at least {round_trip_ms} ms, and each merge needs several",
        "run the syncer closer to those learners",
    ),
}


def bottleneck_fields(
    found: Bottleneck, for_ms: int, limits: Mapping[str, int], servers: Sequence[str]
) -> dict[str, Any]:
    """Return the fields of `BottleneckInfo`. `limits` are the syncer's own bandwidth limits, in bytes per second."""
    kind, each = found.kind, found.needed_bytes_per_s
    needed = each * found.learners
    carried = needed / found.slowdown
    if kind == "downlinks" and 0 < AT_LIMIT * limits.get("max_up", 0) <= carried <= limits["max_up"] / AT_LIMIT:
        kind = "egress"
    if kind == "uplinks" and 0 < AT_LIMIT * limits.get("max_down", 0) <= carried <= limits["max_down"] / AT_LIMIT:
        kind = "ingress"
    rates = {"each": each, "needed": needed, "carried": carried}
    mbit = {name: float(f"{8e-6 * rate:.3g}") for name, rate in rates.items()}
    values = {name: f"{rate:g}" for name, rate in mbit.items()}
    cause, remedy = (text.format(**values, round_trip_ms=found.round_trip_ms) for text in _TEXTS[kind])
    is_at_servers = kind in ("egress", "ingress", "merging")
    peers = servers if is_at_servers else found.slow_learners
    cause += _names("server" if is_at_servers else "learner", peers)
    amend = f"geo-diloco amend RUN_DIR --set interval_steps={found.interval_steps}"
    return {
        "code": kind,
        "peers": list(peers[:PEERS_LISTED]),
        "for_s": for_ms / 1000,
        "slowdown": round(found.slowdown, 2),
        "needed_mbit": mbit["needed"],
        "interval_steps": found.interval_steps,
        "cause": f"Fragments are merged {found.slowdown:.1f} times less often than planned, because {cause}.",
        "remedy": f"Lengthen the interval with `{amend}`, or {remedy}.",
    }


def _names(role: str, peers: Sequence[str]) -> str:
    """Return the first peers' short ids in brackets, such as " (learners 1f0c9a22, 7b3e01d4)"."""
    if not peers:
        return ""
    names = ", ".join(peer[:8] for peer in peers[:PEERS_NAMED])
    more = f" and {len(peers) - PEERS_NAMED} more" if len(peers) > PEERS_NAMED else ""
    plural = "s" if len(peers) > 1 else ""
    return f" ({role}{plural} {names}{more})"
