"""Fetch a run's status without joining it, from a live peer or from the folder of a finished run."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from geo_diloco import system
from geo_diloco.common.retry import at_most
from geo_diloco.config import checked_contacts
from geo_diloco.errors import DirectoryError, InviteError, RefusedError, RunDirError
from geo_diloco.manifest import RunId
from geo_diloco.monitoring.health import stopped_text
from geo_diloco.monitoring.problems import resume_text
from geo_diloco.node.addresses.settings import read_ports
from geo_diloco.node.folder.credentials import folder_principal
from geo_diloco.node.folder.finished import ended_status, local_folders
from geo_diloco.node.folder.rundir import RunDir, read_manifest, serving_folder
from geo_diloco.node.search import (
    directory_candidates,
    first_answer,
    has_directory,
    known_contacts,
    likely_urls,
    listed_over_http,
    no_directory_error,
    urls_of,
    visited_directory,
)
from geo_diloco.runtime.discovery.contacts import Contacts
from geo_diloco.runtime.net.signing import signed_session
from geo_diloco.runtime.wire.authorization import Principal
from geo_diloco.runtime.wire.invite import BOOTSTRAPS_MAX, Invite
from geo_diloco.runtime.wire.invite_source import FROM_ENVIRONMENT, invite_text
from geo_diloco.tools.admin.locate import LocatedPeer, PeerFinder
from geo_diloco.tools.admin.stopped import is_only_server_stopped, last_known, stopped_role

LIMIT_S = 30.0
LIKELY_S = 2.0
"""Timeout for the known addresses, which are queried concurrently."""
WITH_STANDBY_S = 10.0
"""Timeout for the DHT search once a standby has answered."""
ASK_AGAIN_S = 2.0
PAUSE_S = 0.5
UNKNOWN_BOOTSTRAP = "/ip4/127.0.0.1/tcp/1/p2p/none"
"""A placeholder for an invite whose bootstraps are unknown."""


@dataclass(frozen=True)
class StatusTarget:
    """Where to ask for a run's status, and with which rights."""

    invite: Invite
    known: Contacts
    folders: tuple[RunDir, ...] = ()
    has_given_contacts: bool = False

    @classmethod
    def of(cls, place: Path | Invite, contacts: Sequence[str]) -> StatusTarget:
        """Build the target for an invite or a peer's folder. Raises RunDirError for any other path."""
        if isinstance(place, Invite):
            return cls(place, known_contacts(place.run, checked_contacts(contacts)), (), bool(contacts))
        folder = RunDir(place)
        if not place.is_dir():
            raise RunDirError(f"{place}: no such folder")
        run = read_manifest(folder).run_id()
        known = known_contacts(run, checked_contacts(contacts), folder)
        serving = serving_folder(place)
        folders = (folder,) if serving == folder else (folder, serving)
        return cls(_invite_of(serving, run, known), known, folders, bool(contacts))

    def principal(self) -> Principal:
        return folder_principal(self.folders[0], self.invite.run) if self.folders else Principal.of_invite(self.invite)

    def urls(self) -> list[str]:
        return [*(read_ports(each).url for each in self.folders), *likely_urls(self.invite, self.known)]


def fetch_status(invite: str | Path | Invite = FROM_ENVIRONMENT, contacts: Sequence[str] = ()) -> dict[str, Any]:
    """Fetch a run's status without joining the run.

    Args:
        invite: The invite, or a file that contains it. Defaults to the environment variable `GEO_DILOCO_INVITE`.
        contacts: Addresses of peers, as `HOST:PORT`, to try if no bootstrap answers.

    Returns:
        The document that `geo-diloco status --json` prints. It comes from the syncer, from a standby if there is no
        syncer, or from a folder on this machine if the run is finished.

    Raises:
        InviteError: The invite can't be read.
        ConfigError: A contact is not a valid address.
        RefusedError: The run refuses the invite.
        DirectoryError: No peer answers in time.
    """
    parsed = Invite.parse(invite_text(invite)) if isinstance(invite, str | Path) else invite
    return asyncio.run(_fetch(StatusTarget.of(parsed, contacts)))


def folder_status(root: Path, contacts: Sequence[str] = ()) -> dict[str, Any]:
    """Fetch the status of the run that a peer's folder belongs to.

    Args:
        root: The folder of any peer, running or not.
        contacts: Addresses of peers, as `HOST:PORT`, to try if no bootstrap answers.

    Returns:
        The same document as `fetch_status`. If the run is finished and no peer answers, it is read from the folder.

    Raises:
        RunDirError: `root` is not a peer's folder.
        ConfigError: A contact is not a valid address.
        RefusedError: The run refuses the folder's credential.
        DirectoryError: No peer answers in time.
    """
    return asyncio.run(_fetch(StatusTarget.of(root, contacts)))


def is_under_way(invite: Invite, contacts: Sequence[str] = ()) -> bool:
    """Return whether a syncer at a known address promptly reports an unfinished run. Skips the directory."""

    async def ask(target: StatusTarget) -> bool:
        async with signed_session(target.principal(), urls := target.urls()) as session:
            with suppress(TimeoutError, RefusedError):
                async with asyncio.timeout(LIKELY_S):
                    found = await PeerFinder(session, invite, urls, timeout_s=LIKELY_S).first(partial(_if_syncer, []))
                    return found is not None and not found.get("finished")
        return False

    return asyncio.run(ask(StatusTarget.of(invite, contacts)))


def _invite_of(folder: RunDir, run: RunId, known: Contacts) -> Invite:
    """Read the folder's invite. A learner saves none, so build one from its contacts. Raises RunDirError."""
    with suppress(OSError, UnicodeDecodeError, InviteError):
        invite = Invite.parse(folder.invite.read_text("utf-8").strip())
        if invite.run == run:
            return invite
    try:
        if known.addresses and not known.maddrs:
            return Invite(run=run, bootstraps=(), contacts=known.addresses[:1])
        return Invite(run=run, bootstraps=known.maddrs[:BOOTSTRAPS_MAX] or (UNKNOWN_BOOTSTRAP,))
    except InviteError as exc:
        raise RunDirError(f"{folder.contacts} is damaged: {exc}; ask with the run's invite") from exc


async def _fetch(target: StatusTarget) -> dict[str, Any]:
    """Try the known addresses, the local folders of a finished run, the bootstraps' URLs, and then the DHT."""
    invite, known, folders, urls = target.invite, target.known, target.folders, target.urls()
    async with signed_session(target.principal(), urls) as session:
        finder, standbys = PeerFinder(session, invite, urls, timeout_s=LIMIT_S), list[dict[str, Any]]()
        async with at_most(LIKELY_S):
            if syncer := await finder.first(partial(_if_syncer, standbys)):
                return syncer
        if standbys:
            return await _keep_searching(finder, known, standbys)
        local = folders or local_folders(invite.run)
        ended = ended_status(invite.run, local)
        if ended is not None and ended.end_is_durable:
            return ended.to_json()
        if syncer := await _from_bootstrap_urls(finder):
            return syncer
        if ended is None and not target.has_given_contacts:
            await asyncio.to_thread(_check_founder_runs, finder, local)
        try:
            if not (urls or has_directory(invite.all_bootstraps)):
                raise no_directory_error()
            return await _keep_searching(finder, known, standbys)
        except DirectoryError as exc:
            if ended is not None:
                return ended.to_json()
            raise DirectoryError(await asyncio.to_thread(_explain, str(exc), finder, folders)) from exc


def _check_founder_runs(finder: PeerFinder, folders: Sequence[RunDir]) -> None:
    """Raise DirectoryError if the run's only server is a stopped founder here, so that a search would find nobody."""
    founders = [each for each in folders if each.key.exists()]
    if founders and all(map(is_only_server_stopped, founders)):
        failure = "the run has no standby; if it was restored elsewhere, give --contact HOST:PORT"
        raise DirectoryError(_explain(failure, finder, founders))


def _explain(failure: str, finder: PeerFinder, folders: Sequence[RunDir]) -> str:
    """Explain why no peer answers, and describe the folder's last recorded state."""
    last = last_known(folders[0]).status if folders else None
    if (why_not := finder.why_not_from(last.served_by if last else None)) not in failure:
        failure = f"{failure}; {why_not}"
    if not folders:
        return f"{failure}; if the run has finished, use `geo-diloco status RUN_DIR` on a machine that took part"
    root = system.quote(str(folders[0].root))
    folder_note = f"{root} has no record that the run finished"
    if last is not None:
        folder_note += f"; `geo-diloco dashboard {root}` shows its last state, at {last.progress:.0%} done"
    if role := stopped_role(folders[0]):
        return f"{stopped_text(role, last)} {resume_text(role, root)} {folder_note} ({failure})"
    return f"{failure}; {folder_note}"


async def _from_bootstrap_urls(finder: PeerFinder) -> dict[str, Any] | None:
    """Ask the peer with the highest term that the bootstraps list over HTTP."""
    async with at_most(WITH_STANDBY_S):
        if urls := await listed_over_http(finder.invite.run, finder.invite.all_bootstraps):
            return await finder.ask(urls[0], partial(_if_syncer, []))
    return None


async def _keep_searching(finder: PeerFinder, known: Contacts, standbys: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the syncer's status, or else a standby's, which explains why there is no syncer.

    The known addresses get more time while the directory is searched: behind a slow proxy, only they can answer.
    """
    searches = [_ask_until_answered(finder, standbys)]
    reasons = ["no bootstrap has answered yet"]
    if has_directory(finder.invite.all_bootstraps):
        searches.append(_from_directory(finder, known, reasons))
    try:
        async with asyncio.timeout(WITH_STANDBY_S if standbys else LIMIT_S):
            return await first_answer(searches, lambda search: search) or standbys[0]
    except TimeoutError as exc:
        if standbys:
            return standbys[0]
        hint = "" if known.addresses else "; --contact HOST:PORT names a peer to ask directly"
        why = f"{reasons[-1]}{hint}" if len(searches) > 1 else f"{finder.why_not}; {no_directory_error()}"
        raise DirectoryError(f"no status of run {finder.invite.run[:12]} in {LIMIT_S:.0f} s: {why}") from exc


async def _ask_until_answered(finder: PeerFinder, standbys: list[dict[str, Any]]) -> dict[str, Any] | None:
    """Ask the known addresses again and again. A server may be starting, or be in no directory."""
    while True:
        syncer = await finder.first(partial(_if_syncer, standbys))
        if syncer or standbys:
            return syncer
        await asyncio.sleep(ASK_AGAIN_S)


async def _if_syncer(others: list[dict[str, Any]], peer: LocatedPeer) -> dict[str, Any] | None:
    """Return the peer's status if it is the syncer, and otherwise append it to `others`."""
    if peer.status.role == "syncer":
        return peer.raw_status
    others.append(peer.raw_status)
    return None


async def _from_directory(finder: PeerFinder, known: Contacts, reasons: list[str]) -> dict[str, Any] | None:
    """Return the listed syncer's status, else that of the most advanced standby. `reasons` gets why there is none."""
    if finder.invite.bootstraps == (UNKNOWN_BOOTSTRAP,):
        raise DirectoryError("this folder knows no address of the run; ask with the run's invite")
    standbys = list[dict[str, Any]]()
    async with visited_directory(finder.invite, known, reasons.append) as directory:
        while True:
            # One at a time, highest term first, so that a deposed syncer can't win by answering sooner.
            for url in urls_of(directory_candidates(await directory.find(finder.invite.run))):
                if syncer := await finder.ask(url, partial(_if_syncer, standbys)):
                    return syncer
            if standbys:
                return standbys[0]
            if directory.silent_since is None:
                reasons.append("no syncer of that run is in the directory")
            await asyncio.sleep(PAUSE_S)
