"""Refuse the data that `init` would ask about, since `start` and `join` have nobody to ask."""

from __future__ import annotations

import json

from geo_diloco.common.confinement import LentFolder
from geo_diloco.common.observability import printable
from geo_diloco.data.index import FileList
from geo_diloco.data.sources.advice import DataAdvice, Doubt
from geo_diloco.data.survey import Survey
from geo_diloco.errors import DataError
from geo_diloco.manifest import DataSpec, RunManifest
from geo_diloco.models.corpus import Note, RunReading, list_files
from geo_diloco.models.pretrained import context_length

_FILE_REMEDIES: dict[str | None, str] = {
    "unread_fields": "name the columns 'prompt' and 'answer', or remove those that are not to be trained on",
    "chat_as_text": "write each conversation as one row with 'messages'",
    "unknown_tokenizer": "put that tokenizer on this machine",
}


def undoubted_files(
    source: str,
    part: DataSpec,
    manifest: RunManifest,
    note: Note,
    run: RunReading,
    *,
    is_founder: bool,
    lent: LentFolder | None = None,
) -> FileList:
    """List a source's files. Raise DataError for a doubt, unless the manifest accepts it or the run has read them."""
    data = manifest.data
    is_text = part.text_field != DataSpec.text_field or any(e.text_field for e in data.mix if e.source == part.source)
    has_chats = data.tokenizer != "bytes" if is_founder else data.chat is not None
    advice = DataAdvice(is_init=False, allows_chats=has_chats and not is_text)
    files = list_files(source, part, manifest, note, advice=advice if run.revision >= 2 else None, lent=lent, run=run)
    is_known = {(each.name, each.size) for each in run.recorded}.issuperset(files.sizes)
    doubt = next((each for each in advice.doubts if each.kind not in data.accept), None)
    if doubt is None or is_known:
        return files
    accepting = _accepting(doubt, data)
    if is_founder:
        table = "data.mix.rows" if data.mix else "data.rows"
        remedies = [_description(doubt, table) or _FILE_REMEDIES.get(doubt.kind), f"to go on as it is, set {accepting}"]
    else:
        remedies = [_FILE_REMEDIES.get(doubt.kind), f"to go on as it is, ask the owner for a run with {accepting}"]
    raise DataError(printable(doubt.problem), remedy=printable("; ".join(filter(None, remedies))))


def check_conversations(found: Survey, source: str, manifest: RunManifest) -> None:
    """Raise DataError if a new run would skip or cut many conversations, unless the manifest accepts that."""
    data = manifest.data
    for doubt in found.doubts(source, data.sequence_length, context_length(manifest.model)):
        if doubt.kind not in data.accept:
            lengths = [options["sequence_length"] for _, options in doubt.alternatives if "sequence_length" in options]
            longer = f"set data.sequence_length = {lengths[0]}" if lengths else "correct those rows"
            remedy = f"{longer}; to go on as it is, set {_accepting(doubt, data)}"
            raise DataError(printable(doubt.problem), remedy=remedy)


def _accepting(doubt: Doubt, data: DataSpec) -> str:
    return f"data.accept = {json.dumps([*data.accept, doubt.kind])}"


def _description(doubt: Doubt, table: str) -> str | None:
    """Say which keys of the manifest read the rows in the likeliest other way."""
    if doubt.kind == "chat_as_text":
        return f"to read it as chats, take [[{table}]] from a manifest that `init --data` writes for it"
    if doubt.kind != "unread_fields":
        return None
    purpose, options = doubt.alternatives[0]
    keys = " and ".join(f"{key} = {json.dumps(value, ensure_ascii=False)}" for key, value in options.items())
    return f"to {purpose}, add [[{table}]] with {keys}"
