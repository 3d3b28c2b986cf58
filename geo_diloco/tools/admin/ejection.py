"""Find the peers that an amendment would eject, because their release can't read it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NoReturn

from geo_diloco.common.observability import printable
from geo_diloco.errors import ConfigError
from geo_diloco.manifest import RunManifest
from geo_diloco.protocol.amendments import Changes
from geo_diloco.protocol.ballots import majority
from geo_diloco.runtime.wire.releases import FIRST_VERSION, is_before, oldest_release
from geo_diloco.runtime.wire.status import OlderPeerInfo, RunStatus

NAMED_MAX = 20


def ejection_warning(manifest: RunManifest, status: RunStatus, changes: Changes) -> str:
    """Name the peers that the changes would eject, or return "" if there are none. `status` is the syncer's.

    The peers of a finished run have left, so those that would be refused when they return count too.
    """
    amended = [name for name, rule in status.rules.items() if rule.amended_at is not None]
    needed = oldest_release(manifest, manifest.rules(), changes.given())
    if not is_before(oldest_release(manifest, manifest.rules(), amended), needed):
        return ""
    requirement = f"after this change the run needs geo-diloco {needed} or newer, permanently"
    if status.older_peers is None:
        return _unknown_peers_warning(status, requirement)
    present = [each for each in status.older_peers if each.connected or status.finished]
    ejected = [each for each in present if is_before(each.version, needed)]
    if not ejected:
        return ""
    names = _list_text([_peer_text(each, status) for each in ejected])
    warning = f"{requirement}, which ejects these peers until they upgrade: {names}"
    if loses_majority(status, {each.peer for each in ejected}):
        warning += ". The other electors are no majority, so the run would stall until then"
    return warning


def refuse_unasked(warning: str) -> NoReturn:
    """Stand in for the `confirm` of a caller that gave none."""
    raise ConfigError(
        f"{warning}. Nobody could be asked, so nothing was changed",
        remedy="to accept that, pass `confirm=lambda warning: True`",
    )


def declined_error() -> ConfigError:
    return ConfigError("nothing was changed", remedy="upgrade those peers, and repeat the command")


def _unknown_peers_warning(status: RunStatus, requirement: str) -> str:
    """Name all connected peers, for a syncer that does not report their releases."""
    peers = {each.peer for each in status.learners if each.connected}
    peers.update(each.peer for each in (status.access.peers if status.access else ()))
    peers.discard(status.peer)
    if not peers:
        return ""
    version = printable(status.version[:20]) or FIRST_VERSION
    ids = sorted(set(map(status.peer_names.id_of, peers)))
    return (
        f"{requirement}, which ejects older peers. The syncer has {version} and does not report the releases of its "
        f"peers, so check `geo-diloco --version` on these: {_list_text(ids)}"
    )


def _peer_text(peer: OlderPeerInfo, status: RunStatus) -> str:
    hosts = {each.peer: each.host for each in status.learners}
    if status.election is not None:
        hosts |= {each.peer: each.host for each in status.election.standbys or ()}
    where = f" on {hosts[peer.peer][:60]}" if hosts.get(peer.peer) else ""
    return f"{status.peer_names.id_of(peer.peer)} ({peer.version[:20]}{where})"


def _list_text(names: Sequence[str]) -> str:
    more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    return printable(", ".join(names[:NAMED_MAX])) + more


def loses_majority(status: RunStatus, ejected: set[str]) -> bool:
    """Whether the run depends on the ejected electors. An extension starts with the founder as the only elector."""
    election = status.election
    if election is None or status.finished or ejected.isdisjoint(election.roster):
        return False
    staying = {each.peer for each in election.electors if each.here} - ejected
    return len(staying) < majority(len(election.roster))
