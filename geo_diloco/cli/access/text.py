"""Format the results of the access commands."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any

PEERS_LISTED = 20
STATES = {
    "durable": "the change is in force",
    "saved": "the run is stopped; the change applies when you start it",
    "sent": "the peers that answered enforce the change, but no syncer has recorded it; see `geo-diloco status`, and "
    "use `geo-diloco reform` if the run has lost its majority",
}


def expiry(expires: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(expires)) if expires else "never"


def target(result: Mapping[str, Any]) -> str:
    if result["name"] is None:
        return f"peer {_ids(result, result['peers'])}"
    return f"invite {result['name']!r}" + (f", used by {_ids(result, result['peers'])}" if result["peers"] else "")


def rotation_lines(result: Mapping[str, Any]) -> list[str]:
    return [
        "all earlier invites have ended",
        *_kept_lines(result),
        f"connected peers that need a new invite: {_ids(result, result['dropped'])}",
        "full invite (its holders can become the syncer, so keep it private):",
        f"  {result['invite']}",
        "learner invite (the one to give to learners):",
        f"  {result['learner_invite']}",
    ]


def policy_lines(result: Mapping[str, Any]) -> list[str]:
    tls = "required" if result["tls"] else "not required (see --tls)"
    roles = "on" if result["roles"] else "off (see --roles)"
    lines = [f"admission {result['admission']}, TLS {tls}, roles {roles}"]
    if result["invites"]:
        lines.append(f"{'role':9}{'state':9}{'expires':22}name")
    lines += [
        f"{each['role']:9}{each['state']:9}{expiry(each['expires']):22}{each['name']}"
        + (f" (machines: at most {each['machines']})" if each["machines"] else "")
        for each in result["invites"]
    ]
    if result["hidden_names"]:
        lines.append(f"hidden names: {', '.join(result['hidden_names'])}")
    return [*lines, f"revoked peers: {_ids(result, result['revoked_peers'])}", *_kept_lines(result)]


def _kept_lines(result: Mapping[str, Any]) -> list[str]:
    return [
        f"{_ids(result, [each['peer']])} keeps its place as {each['role']}"
        + (f" (invite {each['name']!r})" if each["name"] else "")
        for each in result["kept"]
    ]


def _ids(result: Mapping[str, Any], peers: Sequence[str]) -> str:
    ids = list(dict.fromkeys(result.get("machines", {}).get(peer, peer)[:8] for peer in peers))
    more = f" and {len(ids) - PEERS_LISTED} more" if len(ids) > PEERS_LISTED else ""
    return ", ".join(ids[:PEERS_LISTED]) + more or "none"
