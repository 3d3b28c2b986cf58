"""Complete a manifest's data settings from its files and tokenizer. `init`, `preview` and `start` share these steps."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

from torch import nn

from geo_diloco.common.confinement import LentFolder
from geo_diloco.common.observability import printable
from geo_diloco.data.chat.encoder import ChatEncoder
from geo_diloco.data.chat.template import can_switch_thinking, install_template, read_templates
from geo_diloco.data.index import FileList
from geo_diloco.data.recorded_tokenizers import check_recorded_tokenizers
from geo_diloco.data.sources import Corpus, DataFile, Location, discover, is_remote
from geo_diloco.data.sources.advice import DataAdvice, Doubt
from geo_diloco.data.sources.context import READING_REVISION, Released, SpecialTokens
from geo_diloco.data.sources.discovery import holds_token_files
from geo_diloco.data.tokenizer import Encoder, load_encoder
from geo_diloco.data.tokenizer_files import load_tokenizer, open_tokenizer
from geo_diloco.errors import DataError, ModelError
from geo_diloco.manifest import CHAT_REVISION, ChatSpec, DataSpec, RunManifest
from geo_diloco.models.builder import GENERATION_CONFIG, shared_skeleton, vocabulary_of
from geo_diloco.models.end_token import end_token
from geo_diloco.models.hub import tokenizer_source
from geo_diloco.models.isolation import is_recurrent, isolates, may_isolate

Note = Callable[[str], None]


class RunReading(NamedTuple):
    """What decides the tokens of a run, besides its manifest."""

    assets: Path
    revision: int = READING_REVISION
    recorded: Sequence[DataFile] = ()
    """The files that it has read before."""


def list_files(
    source: str,
    part: DataSpec,
    manifest: RunManifest,
    note: Note,
    *,
    released: Released | None = None,
    advice: DataAdvice | None = None,
    lent: LentFolder | None = None,
    run: RunReading | None = None,
) -> FileList:
    """List the files of a source that the user chose, and report what is left out or inferred.

    Without `run`, the manifest must be the user's own, since its tokenizer may be opened by name.
    """
    assets, revision, recorded = run or (None, READING_REVISION, ())
    special = cache(partial(special_tokens, manifest, assets))
    find = partial(discover, vocabulary=vocabulary_of(manifest.model), revision=revision, special_tokens=special)
    location = Location(source, lent=lent)
    corpus = find(location, part, released=released, advice=advice, recorded=recorded)
    for line in corpus.notes:
        note(line)
    if revision >= 2 and manifest.data.tokenizer != "bytes":
        load = cache(partial(_tokenizer, manifest, assets))
        for name in check_recorded_tokenizers(location, corpus.train, manifest.data.tokenizer, load):
            problem = printable(f"{source}: its ids are those of {name!r}, which can't be opened to compare with")
            problem += "; unless that is this model's tokenizer, they mean other words to the model"
            if advice is None:
                note(problem)
            else:
                advice.doubts.append(Doubt(problem, [], corpus.train[0].path, "unknown_tokenizer"))
    files = FileList.of(corpus)
    if part.test_source is None:
        return files
    if manifest.data.mix or is_remote(source) or is_remote(part.test_source):
        raise DataError(
            "a test file of its own needs a single local source of training data",
            remedy="leave it out, and put it into a source's folder under a name such as validation.jsonl",
        )
    described = replace(part, source=part.test_source, rows=part.rows or files.descriptions())
    completes_log = advice is not None and advice.is_init and any(each.answer_if for each in part.rows)
    test = find(Location(part.test_source), described, advice=advice if completes_log else None)
    for line in (*test.notes, f"{Path(part.test_source).name}: the held-out loss is measured on these rows"):
        note(line)
    return _with_test_files(files, test)


def _tokenizer(manifest: RunManifest, assets: Path | None) -> Any:
    if assets is None:
        return open_tokenizer(manifest.data.tokenizer, tokenizer_source(manifest).revision)
    return load_tokenizer(assets / "tokenizer")


def special_tokens(manifest: RunManifest, assets: Path | None) -> SpecialTokens:
    tokenizer = None if manifest.data.tokenizer == "bytes" else _tokenizer(manifest, assets)
    special = SpecialTokens(None) if tokenizer is None else SpecialTokens.of(tokenizer)
    if manifest.data.end_token is not None:
        special = special._replace(ids=frozenset({manifest.data.end_token}))
    return special._replace(end=end_token(manifest, tokenizer), is_of_run=True)


def stop_at_end_token(manifest: RunManifest, assets: Path) -> None:
    """Let the export's generation end where the run's documents do."""
    is_chosen = manifest.data.tokenizer != "bytes" or manifest.data.end_token is not None
    if is_chosen and manifest.data.own != "script" and (assets / GENERATION_CONFIG).exists():
        _stop_generation_at(special_tokens(manifest, assets).end, assets / GENERATION_CONFIG)


def prepare_masks(manifest: RunManifest, assets: Path, model: nn.Module | None = None) -> RunManifest:
    """Check that the run can keep its documents apart, if it is meant to, and write down the token that ends them."""
    data = manifest.data
    if not data.mask_documents:
        return manifest
    is_raw_text = data.tokenizer == "bytes" and not all(map(holds_token_files, data.parts()))
    end = None if is_raw_text and data.end_token is None else special_tokens(manifest, assets).end
    if end is None:
        raise DataError(
            "data.mask_documents needs a token that ends each document, and this run has none",
            remedy="name a tokenizer with an end token, set data.end_token to its id, or remove data.mask_documents",
        )
    if model is not None:
        is_able = isolates(model)
    else:
        is_able = manifest.model.factory is not None or may_isolate(shared_skeleton(manifest.model))
    if not is_able:
        raise ModelError("this model lets packed documents attend to each other", remedy="remove data.mask_documents")
    return replace(manifest, data=replace(data, end_token=end))


def _with_test_files(files: FileList, test: Corpus) -> FileList:
    """Hold out the test files in place of any others, and name all files below the folder that holds both."""
    if any(each.is_chat != files.is_chat for each in test.train):
        kind = "conversations" if files.is_chat else "plain text"
        raise DataError(f"{test.root}: the test data must be {kind}, as the training data is; give it the same form")
    try:
        root = os.path.commonpath([os.path.abspath(files.root), os.path.abspath(test.root)])
    except ValueError as error:
        raise DataError("the test data is on another drive than the training data; move it there") from error

    def below_root(folder: str, members: Sequence[DataFile]) -> list[DataFile]:
        return [each.replace(name=Path(os.path.relpath(Path(folder, each.name), root)).as_posix()) for each in members]

    heldout = below_root(test.root, [*test.train, *test.heldout])
    return FileList(root=root, train=below_root(files.root, files.train), heldout=heldout)


def prepare_chat(manifest: RunManifest, assets: Path, note: Note, model: nn.Module | None = None) -> RunManifest:
    """Store the chat template in `assets`, and decide on packing: by a test of `model`, or else by its architecture."""
    data, chat = manifest.data, manifest.data.chat or ChatSpec()
    if data.tokenizer == "bytes":
        raise DataError(
            "instruction data needs a model with a tokenizer; name one with `init --model`, or set data.tokenizer"
        )
    if data.mask_documents:
        raise DataError("conversations are kept apart without data.mask_documents", remedy="remove that key")
    if manifest.sync.lockstep:
        raise DataError("instruction data can't be trained on in lockstep; remove sync.lockstep")
    folder = assets / "tokenizer"
    tokenizer = load_tokenizer(folder)
    template = install_template(chat.template, folder, tokenizer, note)
    skips = can_switch_thinking(read_templates(folder)["default"], tokenizer, to=False)
    packing = chat.packing
    if packing is not False and model is not None:
        packing = isolates(model)
    elif packing is None:
        packing = manifest.model.factory is None and may_isolate(shared_skeleton(manifest.model))
    elif packing and manifest.model.factory is None:
        packing = not is_recurrent(shared_skeleton(manifest.model))
    if chat.packing and not packing:
        raise ModelError("this model lets packed examples attend to each other; set data.chat.packing = false")
    if chat.packing is None and not packing:
        note("this model can't keep packed examples apart, so each is padded to a sequence of its own")
    chat = replace(chat, template=template, packing=packing, revision=CHAT_REVISION, skips_empty_reasoning=skips)
    manifest = replace(manifest, data=replace(data, chat=chat))
    with closing(ChatEncoder(load_tokenizer(folder), read_templates(folder), manifest.data)) as encoder:
        _stop_generation_at(encoder.end_of_turn, assets / GENERATION_CONFIG)
    return manifest


def _stop_generation_at(token: int | None, path: Path) -> None:
    """Add a token to the generation config's stop tokens. Base models often lack the one that ends a turn."""
    with suppress(FileNotFoundError):
        config = json.loads(path.read_bytes())
        known = config.get("eos_token_id")
        known = known if isinstance(known, list) else [] if known is None else [known]
        if token is not None and token not in known:
            path.write_text(json.dumps(config | {"eos_token_id": [*known, token]}, indent=2) + "\n", "utf-8")


def run_encoder(manifest: RunManifest, assets: Path | None, revision: int = READING_REVISION) -> Encoder:
    """Return the encoder of a run. A chat run always has `assets`. The caller closes it."""
    spec, vocabulary = manifest.data, vocabulary_of(manifest.model)
    if spec.chat is None:
        encoder = load_encoder(spec, assets, vocabulary)
    elif assets is None:
        raise DataError("this chat run has no tokenizer among its files; tell the run's owner")
    else:
        folder = assets / "tokenizer"
        encoder = ChatEncoder(load_tokenizer(folder), read_templates(folder), spec, vocabulary=vocabulary)
    encoder.continues_text = revision >= 1
    encoder.keeps_spellings = revision >= 2 and not spec.special_tokens
    if revision >= 2 and spec.end_token is not None:
        encoder.end_with(spec.end_token)
    return encoder
