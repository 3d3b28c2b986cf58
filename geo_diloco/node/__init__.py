"""A running peer: connects the core to the network, the disk and the training code, and shuts them down.

Its public names include the owner's operations, which live in `tools/admin`. All are imported on first use, because
`fetch_status` and `hand_over` do not need torch, which takes seconds to import.
"""

from __future__ import annotations

import atexit
from importlib import import_module
from typing import TYPE_CHECKING

from geo_diloco.system.quick_exit import skip_last_collections

if TYPE_CHECKING:
    from geo_diloco.node.api.founder import Founder
    from geo_diloco.node.api.launch import found, join, run_follower, run_standby
    from geo_diloco.node.api.peer import Peer
    from geo_diloco.node.startup.found import FounderInfo
    from geo_diloco.serving.run import run_founder
    from geo_diloco.tools.admin.amend import amend
    from geo_diloco.tools.admin.export import export
    from geo_diloco.tools.admin.extend import extend
    from geo_diloco.tools.admin.handover import hand_over
    from geo_diloco.tools.admin.reform import reform
    from geo_diloco.tools.admin.replay import replay
    from geo_diloco.tools.admin.restore import restore
    from geo_diloco.tools.admin.rollback import rollback
    from geo_diloco.tools.admin.snapshots import list_snapshots
    from geo_diloco.tools.admin.status import fetch_status, folder_status

__all__ = [
    "Founder",
    "FounderInfo",
    "Peer",
    "amend",
    "export",
    "extend",
    "fetch_status",
    "folder_status",
    "found",
    "hand_over",
    "join",
    "list_snapshots",
    "reform",
    "replay",
    "restore",
    "rollback",
    "run_follower",
    "run_founder",
    "run_standby",
]

_HOMES = {
    "Founder": "node.api.founder",
    "FounderInfo": "node.startup.found",
    "Peer": "node.api.peer",
    "amend": "tools.admin.amend",
    "export": "tools.admin.export",
    "extend": "tools.admin.extend",
    "fetch_status": "tools.admin.status",
    "folder_status": "tools.admin.status",
    "found": "node.api.launch",
    "hand_over": "tools.admin.handover",
    "join": "node.api.launch",
    "list_snapshots": "tools.admin.snapshots",
    "reform": "tools.admin.reform",
    "replay": "tools.admin.replay",
    "restore": "tools.admin.restore",
    "rollback": "tools.admin.rollback",
    "run_follower": "node.api.launch",
    "run_founder": "serving.run",
    "run_standby": "node.api.launch",
}

atexit.register(skip_last_collections)


def __getattr__(name: str) -> object:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(import_module(f"geo_diloco.{_HOMES[name]}"), name)
    globals()[name] = value
    return value
