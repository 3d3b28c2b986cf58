"""Ask a syncer on this machine to hand over to a standby, authorized by the key in its run directory."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from geo_diloco.errors import ConfigError, GeoDilocoError, RunDirError, TransferError
from geo_diloco.manifest import PeerId, RunManifest
from geo_diloco.node.addresses.settings import read_ports
from geo_diloco.node.folder.credentials import folder_principal
from geo_diloco.node.folder.rundir import RunDir, is_held, read_manifest, serving_folder
from geo_diloco.runtime.net.client import Session, fetch_status, plain_errors, plain_text, post_order
from geo_diloco.runtime.net.signing import signed_session
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.signed import Order, seal_order
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.runtime.wire.urls import address_from_url
from geo_diloco.tools.admin.owner import lease_scaled

POLL_S = 0.2
STEP_DOWN_S = 60.0
ELECTED_S = 30.0
"""How long to wait for a successor to be elected after the syncer has stepped down."""


def hand_over(run_dir: Path, *, to: str = "", limit_s: float | None = None) -> str:
    """Make a syncer on this machine hand its role to a standby, and wait for the change.

    Args:
        run_dir: The folder of the founder or standby that is currently the syncer.
        to: The successor's name or id, as `status` shows them. By default the syncer chooses a standby.
        limit_s: How long to wait for the syncer to step down, in seconds. The default is four leases, and at least 60.

    Returns:
        A message that names the new syncer, or says that none has been elected yet.

    Raises:
        RunDirError: The folder is not a founder's or standby's, or its peer is not running.
        ConfigError: The peer is not the syncer, no standby is online, or `to` does not match exactly one standby.
        RefusedError: The peer has another wire version.
        TransferError: A request failed, or the peer is still the syncer after `limit_s`.
    """
    folder = serving_folder(run_dir)
    key = next((path for path in (folder.key, folder.identity_key) if path.exists()), None)
    url = read_ports(folder).url
    if key is None or not url:
        if not run_dir.exists():
            raise RunDirError(f"{run_dir}: no such folder")
        raise RunDirError(f"{run_dir} is not the folder of a founder or standby: its key or ports.json is missing")
    manifest = read_manifest(folder)
    identity = Identity.load_or_create(key)
    if limit_s is None:
        limit_s = lease_scaled(STEP_DOWN_S, manifest)
    with plain_errors():
        return asyncio.run(_hand_over(folder.root, identity, url, manifest, to=to, limit_s=limit_s))


async def _hand_over(
    root: Path, identity: Identity, url: str, manifest: RunManifest, *, to: str, limit_s: float
) -> str:
    run = manifest.run_id()
    async with signed_session(folder_principal(RunDir(root), run)) as session:
        try:
            status = RunStatus.parse(await fetch_status(session, url))
        except TransferError as exc:
            raise _unreachable_error(root, exc) from exc
        if status.peer != identity.peer_id:
            raise RunDirError(f"this folder's peer is not running: a different peer answers at {address_from_url(url)}")
        if status.role != "syncer":
            remedy = "run this command on the syncer's machine, which `geo-diloco status` names"
            raise ConfigError("this peer is not the syncer now, so it has nothing to hand over", remedy=remedy)
        target = _successor(to, status)
        if status.election and status.election.standbys == []:
            raise ConfigError(
                "no standby is online to take over: start one with the founder's invite.txt (join invite.txt "
                "--no-train with --relay or --announce); this peer remains the syncer"
            )

        def order(nonce: str) -> str:
            return seal_order(Order(run=run, nonce=nonce, wish="hand_over", to=target), identity)

        answer = await post_order(session, url, order)
        return await _wait_handed_over(session, url, answer, limit_s, lease_scaled(ELECTED_S, manifest))


def _unreachable_error(root: Path, failure: TransferError) -> GeoDilocoError:
    if not is_held(root):
        return RunDirError(f"the peer of {root} is not running, so it has nothing to hand over: {plain_text(failure)}")
    return RunDirError(
        f"the peer of {root} is running, but does not answer: {plain_text(failure)}",
        remedy="it may be starting or busy, so repeat the command once `geo-diloco status` shows it",
    )


def _successor(to: str, status: RunStatus) -> PeerId | None:
    """Return the standby of the machine with the name or id `to`, or None if that is empty."""
    if not to:
        return None
    standbys = [each.peer for each in status.election.standbys or ()] if status.election else []
    found = status.peer_names.find(to, [*standbys, status.peer])[0]
    if found == status.peer:
        raise ConfigError(f"--to {to}: that is this peer itself, which is already the syncer; name a standby")
    return found


async def _wait_handed_over(session: Session, url: str, answer: str, limit_s: float, elected_s: float) -> str:
    deadline, has_stepped_down = time.monotonic() + limit_s, False
    while time.monotonic() < deadline:
        status = RunStatus.parse(await fetch_status(session, url))
        if status.role != "syncer":
            if not has_stepped_down:
                has_stepped_down, deadline = True, time.monotonic() + elected_s
            if served := status.served_by:
                where = f" at {served.address}" if served.address else ""
                return f"handed over: {status.peer_names.in_text(served.peer[:8])} serves{where}"
        await asyncio.sleep(POLL_S)
    if has_stepped_down:
        return "handed over, but no new syncer has been elected yet: see `geo-diloco status`"
    raise TransferError(
        f"{answer}, but it is still the syncer after {limit_s:.0f} s; see standbys in `geo-diloco status --verbose`, "
        "and repeat the command once one has caught up"
    )
