"""Find a peer that runs on this machine, send it a command and wait for the effect."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Literal

from geo_diloco import system
from geo_diloco.errors import RunDirError, SlowError, UserError
from geo_diloco.node.control.channel import MEMBER_ROLE, PeerState, send_request, sockets_of
from geo_diloco.runtime.wire.invite import parse_folder_or_invite

Action = Literal["pause", "resume", "leave"]
POLL_S = 0.1
NOTICE_S = 3.0


def send_command(
    action: Action, where: str | None, *, wait_s: float, on_slow: Callable[[], None] = lambda: None
) -> PeerState:
    """Return the peer's state once the command has taken effect, or at once if `wait_s` is 0.

    `where` is a folder, an invite, or None for the only peer. Raises UserError or SlowError.
    """
    path, peer = _select(action, where)
    began, is_noticed = time.monotonic(), False
    reply = send_request(path, action)
    while reply is not None:
        peer, waited_s = reply, time.monotonic() - began
        if action != "leave" and peer.state == "leaving":
            break
        if not wait_s or _has_effect(action, peer):
            return peer
        if waited_s > wait_s:
            raise SlowError(
                f"the peer in {peer.run_dir} is still {peer.state} after {wait_s:g} s; it will {action} when its "
                "current step or save ends. Repeat the command to keep waiting"
            )
        if waited_s > NOTICE_S and not is_noticed:
            is_noticed = True
            on_slow()
        time.sleep(POLL_S)
        reply = send_request(path, "state")
    if action != "leave":
        raise RunDirError(f"the peer in {peer.run_dir} is shutting down and cannot {action}; start it again")
    return replace(peer, state="killed" if path.exists() else "left", pause_reasons=())


def _has_effect(action: Action, peer: PeerState) -> bool:
    if action == "pause":
        return peer.state != "pausing"
    return action == "resume" and (peer.state != "paused" or bool(peer.pause_reasons))


def _select(action: Action, where: str | None) -> tuple[Path, PeerState]:
    peers = _running(where)
    if action != "leave":
        other = peers[0][1]
        peers = [(path, peer) for path, peer in peers if peer.role in ("learner", MEMBER_ROLE)]
        if not peers:
            raise UserError(
                f"the {other.role} in {other.run_dir} does not train and cannot {action}; `geo-diloco leave` stops it"
            )
    if len(peers) > 1:
        folders = ", ".join(f"{system.quote(peer.run_dir)} ({peer.role})" for _, peer in peers)
        raise UserError(f"{len(peers)} peers are running; give `geo-diloco {action}` one of these folders: {folders}")
    return peers[0]


def _running(where: str | None) -> list[tuple[Path, PeerState]]:
    """Return the running peers that match `where`: a folder, an invite or a full run id."""
    run = where if where and re.fullmatch("[0-9a-f]{40}", where) and not os.path.exists(where) else ""
    place = None if where is None or run else parse_folder_or_invite(os.path.expanduser(where))
    try:
        paths = _socket_in(place) if isinstance(place, Path) else sockets_of(place.run if place else run)
        peers = [(path, peer) for path in paths if (peer := send_request(path, "state"))]
    except PermissionError as exc:
        raise RunDirError("that peer belongs to another user; run this command as that user") from exc
    if isinstance(place, Path):  # a copy of a folder names the original's socket
        peers = [(path, peer) for path, peer in peers if Path(peer.run_dir) == place.resolve()]
    if not peers:
        scope = f" in {place}" if isinstance(place, Path) else " for this run" if place or run else ""
        raise RunDirError(
            f"you have no peer running{scope} on this machine; start one with `geo-diloco join`, or retry if it is "
            "still loading"
        )
    sidecars = {os.path.join(peer.run_dir, "standby") for _, peer in peers if peer.role == "learner"}
    members = {Path(peer.run_dir) for _, peer in peers if peer.role == MEMBER_ROLE}
    peers = [(path, peer) for path, peer in peers if members.isdisjoint(Path(peer.run_dir).parents)]
    return [(path, peer) for path, peer in peers if peer.run_dir not in sidecars]


def _socket_in(folder: Path) -> list[Path]:
    """Read the path that `RunDir.record_socket` wrote."""
    if (folder / "lock").is_file():
        with suppress(FileNotFoundError), (folder / "lock").open("rb") as file:
            path = Path(os.fsdecode(file.read(4096)))
            if path.parent.name == "peers" and path.exists():
                return [path]
    return sockets_of()  # the disk may have been full
