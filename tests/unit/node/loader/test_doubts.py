"""`start` and `join` refuse the data that `init` asks about, unless the manifest settles it."""

import re
import tomllib
from dataclasses import replace
from io import StringIO
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

from geo_diloco.cli.app import app
from geo_diloco.common.observability import EventLog
from geo_diloco.config import load_manifest
from geo_diloco.errors import DataError
from geo_diloco.manifest import ChatSpec, DataSpec, ModelSpec, RowSpec, RunManifest
from geo_diloco.node.folder.corpus_summary import CorpusSummary, write_summary
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.startup.corpus import find_files, prepare_corpus
from geo_diloco.runtime.storage.assets import AssetStore
from tests.support.chats import chat_tokenizer, save_chat_model
from tests.support.corpora import jsonl, table, write
from tests.support.row_shapes import asked, passage, told

COUNT = 60
LABELLED = {"a.csv": table([{"text": passage(n), "category": f"topic {n % 3}"} for n in range(COUNT)])}
SAID = [{"time": f"2026-01-01 10:{n:02}", "sender": "ab"[n % 2], "text": told(n)} for n in range(COUNT)]
WHATSAPP = "".join(f"1/2/26, 9:{n:02} - {('Kim', 'Lee')[n % 2]}: {told(n)}\n" for n in range(COUNT))
PAIRS = jsonl({"question": asked(n), "answer": told(n)} for n in range(COUNT))
IDS = np.random.default_rng(0).integers(0, 300, 9000).astype("<u2").tobytes()
CASES = {
    "labels": ("unread_fields", LABELLED),
    "messages": ("chat_as_text", {"a.csv": table(SAID)}),
    "whatsapp": ("chat_as_text", {"chat.txt": WHATSAPP.encode()}),
    "order": ("newest_first", {"a.csv": table(SAID[::-1])}),
    "kinds": ("other_kind", {"a.jsonl": PAIRS, "b.txt": passage(0).encode() * 5}),
    "tokens": ("unknown_tokenizer", {"0.ds": IDS, "0.ds.metadata": b"./gone/away|2\n9000"}),
}
LOG = RowSpec(each="*", prompt="{text}", answer="{text}", answer_if="sender=b")


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    chat_tokenizer().save_pretrained(RunDir(Path("peer")).assets / "tokenizer")


def by_hand(**data):
    model = ModelSpec(config={"model_type": "llama", "vocab_size": len(chat_tokenizer())})
    return RunManifest(model=model, data=DataSpec(tokenizer="tiny", **data))


def start(manifest):
    store = AssetStore(RunDir(Path("peer")).assets)
    return replace(prepare_corpus(manifest, store, None, EventLog(stream=StringIO())), assets=store.register())


def join(manifest):
    return find_files("data", manifest, RunDir(Path("peer")), EventLog(stream=StringIO()), 0, None)


@pytest.mark.parametrize("case", CASES)
def test_a_doubt_is_refused_unless_it_is_accepted(case):
    kind, files = CASES[case]
    write(Path("data"), files)
    rows = (LOG,) if case == "order" else ()
    sites = start(by_hand(own="files", chat=ChatSpec(), rows=rows))
    with pytest.raises(DataError, match=rf'ask the owner.*data.accept = \["{kind}"\]'):
        join(sites)
    assert join(replace(sites, data=replace(sites.data, accept=(kind,)))).train
    assert join(sites).train, "files that were read before are read on"
    with pytest.raises(DataError, match=rf'set data.accept = \["{kind}"\]'):
        start(by_hand(source="data", rows=rows))


@pytest.mark.parametrize("case", CASES)
def test_what_init_has_accepted_starts(case):
    save_chat_model(Path("tiny"))
    write(Path("data"), CASES[case][1])
    flags = ["--answer-if", "sender=b"] * (case == "order")
    words = ["init", "--yes", "--model", "tiny", "--device", "cpu", "--data", "data", *flags]
    CliRunner().invoke(app, words, catch_exceptions=False)
    written = load_manifest(Path("run.toml"))
    assert written.data.accept == (CASES[case][0],)
    assert start(replace(written, model=by_hand().model)).data.leased_shares


def test_the_keys_that_the_refusal_names_train_on_the_labels():
    write(Path("data"), LABELLED)
    with pytest.raises(DataError) as refusal:
        start(by_hand(source="data"))
    keys = tomllib.loads(re.search(r"rows\]\] with (.*?);", refusal.value.remedy)[1].replace(" and ", "\n"))
    assert keys["answer"] == "{category}"
    assert start(by_hand(source="data", rows=(RowSpec(**keys),))).data.chat is not None


def test_a_site_of_an_older_run_or_of_a_run_on_text_is_not_refused():
    write(Path("data"), LABELLED)
    folder = RunDir(Path("peer"))
    assert join(start(by_hand(own="files"))).train
    folder.own_files(0).unlink()
    sites = start(by_hand(own="files", chat=ChatSpec()))
    write_summary(folder.assets, CorpusSummary(reading_revision=1))
    assert join(sites).train


@pytest.mark.parametrize(("kind", "column"), [("skipped_chats", "question"), ("cut_answers", "answer")])
def test_start_refuses_to_lose_a_fifth_of_the_conversations(kind, column):
    rows = [{"question": f"q{n}", "answer": f"a{n}"} for n in range(COUNT)]
    for row in rows[::5]:
        row[column] += " la" * 100
    write(Path("data"), {"a.jsonl": jsonl(rows)})
    with pytest.raises(DataError, match=rf'20%.*set data.accept = \["{kind}"\]') as refusal:
        start(by_hand(source="data", sequence_length=64))
    length = int(re.search(r"set data.sequence_length = (\d+)", str(refusal.value))[1])
    assert start(by_hand(source="data", sequence_length=length)).data.leased_shares
    assert start(by_hand(source="data", sequence_length=64, accept=(kind,))).data.leased_shares
    save_chat_model(Path("tiny"))
    words = ["init", "--yes", "--model", "tiny", "--device", "cpu", "--data", "data", "--sequence-length", "64"]
    CliRunner().invoke(app, words, catch_exceptions=False)
    assert load_manifest(Path("run.toml")).data.accept == (kind,)
