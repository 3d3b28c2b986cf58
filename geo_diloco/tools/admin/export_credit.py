"""Credit the people whose work is in an export."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from geo_diloco.common.observability import EventLog
from geo_diloco.errors import RemoteProtocolError, RunDirError
from geo_diloco.manifest import RunManifest
from geo_diloco.models.card import add_contributors, add_stages, data_text, method_text
from geo_diloco.models.stages import Stage, earlier_stages, everybody_in, write_stages
from geo_diloco.node.folder.credit import folder_credit
from geo_diloco.node.folder.finished import folder_ledger
from geo_diloco.node.folder.rundir import RunDir, serving_folder
from geo_diloco.protocol.access import is_run_open
from geo_diloco.runtime.storage.policy import PolicyStore
from geo_diloco.runtime.wire.credit import PeopleList, PersonRow

DOWNLOADED_FILE = "credit.json"
"""The `PeopleList` in the folder into which an export by invite downloads."""


def add_credit(to: Path, folder: RunDir, manifest: RunManifest, log: EventLog) -> None:
    """Add the model's stages and their people to the export in `to`. The card leaves out a lone unnamed person."""
    people = _people_in(folder, manifest)
    if people is None and manifest.admission != "token":
        text = "the card names no contributors: export the folder of a founder or standby, or the running run's invite"
        log.note("credit", text)
    unit = "samples" if manifest.data.own == "script" else "tokens"
    tokens = json.loads((to / "geo_diloco.json").read_bytes()).get("tokens")
    own = Stage(
        name=manifest.name,
        run=manifest.run_id(),
        method=method_text(manifest),
        amount=f"{tokens:,} {unit}" if tokens else "",
        data=data_text(manifest),
        people=[(each.id, each.name, each.tokens, each.machines) for each in people or ()],
        is_open=is_run_open(manifest, PolicyStore(manifest, folder.root).current),
    )
    stages = [*earlier_stages(folder.assets), own]
    write_stages(to, stages)
    if len(stages) > 1:
        add_stages(to, stages)
    everybody = everybody_in(each.people for each in stages)
    if any(len(stage.people) > 1 for stage in stages) or any(name for _, name, _, _ in everybody):
        add_contributors(to, everybody, unit=unit)


def _people_in(folder: RunDir, manifest: RunManifest) -> list[PersonRow] | None:
    """Return None for a learner's folder, which does not know whose the other machines are."""
    with suppress(FileNotFoundError, RemoteProtocolError):
        return PeopleList.parse((folder.root / DOWNLOADED_FILE).read_bytes()).people
    with suppress(RunDirError):
        server = serving_folder(folder.root)
        if server.key.exists() or server.ports.exists():
            return folder_credit(server, manifest, folder_ledger(manifest.run_id(), server)).people()
    return None
