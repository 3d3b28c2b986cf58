"""Credit the people whose work is in an export."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from geo_diloco.common.observability import EventLog
from geo_diloco.errors import RemoteProtocolError, RunDirError
from geo_diloco.manifest import RunManifest
from geo_diloco.models.card import add_contributors
from geo_diloco.node.folder.credit import folder_credit
from geo_diloco.node.folder.finished import folder_ledger
from geo_diloco.node.folder.rundir import RunDir, serving_folder
from geo_diloco.runtime.wire.credit import PeopleList, PersonRow

DOWNLOADED_FILE = "credit.json"
"""The `PeopleList` in the folder into which an export by invite downloads."""


def add_credit(to: Path, folder: RunDir, manifest: RunManifest, log: EventLog) -> None:
    """Add the run's people to the card in `to`, unless there is only one, without a name."""
    people = _people_in(folder, manifest)
    if people is None and manifest.admission != "token":
        text = "the card names no contributors: export the folder of a founder or standby, or the running run's invite"
        log.note("credit", text)
    if people and (len(people) > 1 or people[0].name):
        add_contributors(to, people, unit="samples" if manifest.data.own == "script" else "tokens")


def _people_in(folder: RunDir, manifest: RunManifest) -> list[PersonRow] | None:
    """Return None for a learner's folder, which does not know whose the other machines are."""
    with suppress(FileNotFoundError, RemoteProtocolError):
        return PeopleList.parse((folder.root / DOWNLOADED_FILE).read_bytes()).people
    with suppress(RunDirError):
        server = serving_folder(folder.root)
        if server.key.exists() or server.ports.exists():
            return folder_credit(server, manifest, folder_ledger(manifest.run_id(), server)).people()
    return None
