"""From a founder's chats and mixtures to a learner's sequences."""

import json
import re
import shutil
from collections import Counter
from contextlib import closing
from dataclasses import replace
from functools import cache
from io import StringIO

import numpy as np
import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig, manifest_from_bytes
from geo_diloco.data import index
from geo_diloco.data.chat.packing import PADDING, TOKEN, TRAINED
from geo_diloco.data.chunks import content_digest
from geo_diloco.errors import DataError, ModelError
from geo_diloco.learner.evaluation.heldout import Evaluator, heldout_loss
from geo_diloco.manifest import ChatSpec, DataSpec, ModelSpec, RowSpec, RunManifest, SourceSpec
from geo_diloco.models.pretrained import prepare_model
from geo_diloco.node.folder.corpus_summary import read_summary
from geo_diloco.node.folder.prompting import read_prompting
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.loader.data import PeerData
from geo_diloco.node.startup.corpus import check_served_corpus, prepare_corpus, served_blobs
from geo_diloco.runtime.storage.assets import AssetStore
from tests.support.chats import WORDS, chat_tokenizer, numbered_chats, published_template, save_chat_model, write_chats
from tests.support.model_folders import tiny_model
from tests.support.stored_runs import FIXTURES

LENGTH = 128
shared_tokenizer = cache(chat_tokenizer)


class Run:
    def __init__(self, root, *, adds_bos=False, **data):
        base = str(save_chat_model(root / "base", adds_bos=adds_bos))
        self.folder, self.output = RunDir(root / "peer"), StringIO()
        self.log, self.store = EventLog(stream=self.output), AssetStore(self.folder.assets)
        spec = DataSpec(tokenizer=base, sequence_length=LENGTH, **data)
        manifest = RunManifest(model=ModelSpec(pretrained=base), data=spec, founder="ab" * 32, nonce="cd" * 16)
        manifest, self.model = prepare_model(manifest, self.store.root, pytest.fail)
        manifest = prepare_corpus(manifest, self.store, None, self.log, self.model)
        self.manifest = manifest_from_bytes(replace(manifest, assets=self.store.register()).canonical_bytes())

    def data(self, **settings):
        return PeerData(self.manifest, self.folder, PeerConfig(**settings), self.log, self.store.blobs.get)

    def epochs(self, count=1, **settings):
        with closing(self.data(**settings).open()) as source:
            shares = range(self.manifest.data.leased_shares)
            return np.array([row for e in range(count) for s in shares for row, _ in source.sequences(s, e, 0)])


def numbers(rows):
    text = shared_tokenizer().decode(np.asarray(rows).reshape(-1) & TOKEN)
    return [int(each) for each in re.findall(r"#(\d+)#", text)]


def write_text(path, count):
    chance = np.random.default_rng(0)
    rows = ({"text": " ".join(chance.choice(WORDS, chance.integers(5, 200)))} for _ in range(count))
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


@pytest.mark.slow
@pytest.mark.parametrize("serve", [True, False])
def test_each_conversation_is_trained_on_once_or_held_out(tmp_path, monkeypatch, serve):
    monkeypatch.setattr(index, "CHUNK_BYTES", 1 << 16)
    if serve:  # its file is not parsed again after the scan
        monkeypatch.setattr("geo_diloco.node.startup.corpus.chunk_function", None)
    chats = numbered_chats(1500)
    run = Run(tmp_path, source=str(write_chats(tmp_path / "c/a.jsonl", chats + chats[:300])), serve=serve)
    assert run.manifest.data.chat == ChatSpec(template="plain", packing=True, revision=1)
    rows = run.epochs()
    trained, heldout = Counter(numbers(rows)), {n for batch in run.data().heldout() for n in numbers(batch.rows)}
    assert 40 < len(heldout) < 110 and trained == {n: 1 + (n < 300) for n in range(1500) if n not in heldout}
    assert (rows & PADDING != 0).mean() < 0.05
    assert read_summary(run.folder.assets).epoch_tokens == pytest.approx(rows.size, rel=0.05)
    assert np.array_equal(run.epochs(data_dir=shutil.copytree(tmp_path / "c", tmp_path / "copy")), rows)


def test_a_few_conversations_are_enough_and_a_learner_can_bring_others(tmp_path):
    run = Run(tmp_path, source=str(write_chats(tmp_path / "a.jsonl", numbered_chats(3))), serve=True)
    assert len(numbers(run.epochs())) == 2 and len(numbers(run.data().heldout()[0].rows)) == 1
    own = write_chats(tmp_path / "own.jsonl", numbered_chats(100, first=500))
    assert len(set(numbers(run.epochs(data_dir=own))) & set(range(500, 600))) == 95


def write_rows(path, make):
    path.write_text("".join(json.dumps(make(n)) + "\n" for n in range(40)))
    return path


def trained_numbers(rows):
    return set(numbers(rows[rows & TRAINED != 0]))


def test_sites_follow_the_owner_s_description(tmp_path):
    run = Run(tmp_path, own="files", chat=ChatSpec(), rows=(RowSpec(each="asked", prompt="{q}", answer="{a}"),))
    decoy = {"prompt": "tide", "completion": "#900#"}
    own = write_rows(tmp_path / "own.jsonl", lambda n: decoy | {"asked": [{"q": "#800#", "a": f"#{n}#"}]})
    assert len(found := trained_numbers(run.epochs(data_dir=own))) == 38 and max(found) < 40
    with pytest.raises(DataError, match="no row has an item in 'asked'"):
        run.epochs(data_dir=write_rows(tmp_path / "other.jsonl", lambda n: decoy))


def test_a_better_guess_changes_neither_the_run_s_files_nor_a_site_s(tmp_path, monkeypatch):
    def pair(n):
        return {"prompt": f"#{n + 100}#", "completion": f"#{n}#"}

    run = Run(tmp_path, source=str(write_rows(tmp_path / "a.jsonl", pair)), serve=True)
    assert not run.manifest.data.rows
    alike = write_rows(tmp_path / "alike.jsonl", lambda n: pair(n + 1))
    unlike = write_rows(tmp_path / "unlike.jsonl", lambda n: {"question": "#200#", "answer": f"#{n}#"})
    before = run.epochs(data_dir=unlike)
    other = RowSpec(prompt_field="answer", answer_field="question", guessed=True)
    monkeypatch.setattr("geo_diloco.data.sources.guessing.guess.guess", lambda *_: other)
    assert np.array_equal(run.epochs(data_dir=unlike), before)
    assert len(found := trained_numbers(run.epochs(data_dir=alike))) == 38 and max(found) < 100


def test_a_site_of_a_released_run_keeps_its_tokens(tmp_path):
    run = Run(tmp_path, own="files", chat=ChatSpec())
    own = write_rows(tmp_path / "own.jsonl", lambda n: {"prompt": "", "completion": f"#{n}#", "input": "x" * (n % 2)})
    assert all(n % 2 for n in numbers(run.epochs(data_dir=own)))
    assets = tuple(each for each in run.manifest.assets if each.name != "data/rows.json")
    run.manifest = replace(run.manifest, assets=assets)
    assert len(set(numbers(run.epochs(data_dir=own)))) == 38


def test_a_run_without_a_corpus_is_asked_without_thinking(tmp_path):
    template = tmp_path / "qwen3.jinja"
    template.write_text(published_template("qwen3"), "utf-8")
    run = Run(tmp_path, own="files", chat=ChatSpec(template=str(template)))
    assert run.manifest.data.chat.skips_empty_reasoning
    assert read_prompting(run.manifest, run.folder.assets).enable_thinking is False


def test_a_text_run_refuses_a_learners_chats(tmp_path):
    run = Run(tmp_path, source=write_text(tmp_path / "a.jsonl", 100), serve=True)
    with pytest.raises(DataError, match="trains on plain text"):
        run.epochs(data_dir=write_chats(tmp_path / "own.jsonl", numbered_chats(100)))


def test_a_model_that_cannot_isolate_examples_is_padded(tmp_path, monkeypatch):
    monkeypatch.setattr("geo_diloco.models.corpus.isolates", lambda model: False)
    source = str(write_chats(tmp_path / "a.jsonl", numbered_chats(100)))
    assert [len(numbers(row)) for row in Run(tmp_path / "unset", source=source).epochs()] == [1] * 95
    with pytest.raises(ModelError, match=r"data\.chat\.packing = false"):
        Run(tmp_path / "set", source=source, chat=ChatSpec(packing=True))


@pytest.mark.parametrize("bos", [None, False])
def test_text_gets_the_bos_token_that_its_tokenizer_adds(tmp_path, bos):
    run = Run(tmp_path, adds_bos=True, source=write_text(tmp_path / "a.jsonl", 300), bos=bos)
    rows = np.concatenate([run.epochs(2), *run.data().heldout()])
    if bos is False:
        assert "bos" not in json.loads(run.manifest.canonical_bytes())["data"]
        assert not (rows == 0).any()
    else:
        assert run.manifest.data.bos and (rows[:, 0] == 0).all()
        assert np.array_equal(rows[:, 2:] == 0, rows[:, 1:-1] == 1)  # after each end of a document, and nowhere else


@pytest.fixture(scope="module")
def mixed(tmp_path_factory):
    root = tmp_path_factory.mktemp("mixed")
    mix = (
        SourceSpec(
            source=str(write_chats(root / "few.jsonl", numbered_chats(200, first=5000))), weight=3.0, serve=True
        ),
        SourceSpec(source=str(write_chats(root / "many.jsonl", numbered_chats(1200))), weight=5.0, serve=True),
        SourceSpec(source=write_text(root / "text.jsonl", 2000), weight=2.0),
    )
    return Run(root, mix=mix)


@pytest.mark.slow
def test_a_mixture_follows_its_weights_and_repeats_a_source_only_after_all_of_it(mixed):
    rows = mixed.epochs(2)
    kinds = Counter("text" if not (found := numbers(row)) else "few" if found[0] >= 5000 else "many" for row in rows)
    assert [kinds[each] / len(rows) for each in ("few", "many", "text")] == pytest.approx([0.3, 0.5, 0.2], abs=0.02)
    counts = Counter(numbers(rows))
    assert {count for n, count in counts.items() if n < 5000} == {2}
    few = [count for n, count in counts.items() if n >= 5000]
    assert len(few) == 190 and max(few) - min(few) <= 1
    text = [row for row in rows if not numbers(row)]
    assert len({row.tobytes() for row in text}) == len(text) and all((row[1:] & TRAINED).all() for row in text)


def test_a_mixture_resumes_at_any_cursor(mixed):
    with closing(mixed.data().open()) as source:
        whole = [(row.tolist(), cursor) for row, cursor in source.sequences(3, 1, 0)]
    with closing(mixed.data(data_cache=0).open()) as source:
        assert [(row.tolist(), cursor) for row, cursor in source.sequences(3, 1, whole[7][1])] == whole[8:]


def test_each_source_of_a_mixture_has_a_heldout_loss_and_is_rebuilt(mixed):
    for lost in served_blobs(mixed.manifest, mixed.folder.assets, mirror=True):
        mixed.store.blobs.delete(lost)
    check_served_corpus(mixed.manifest, mixed.store, mixed.log)
    model, batches = tiny_model(initializer_range=0.3), mixed.data().heldout()
    evaluator = Evaluator(mixed.manifest, batches=lambda: batches)
    loss = evaluator.measure(model)
    assert evaluator.by_source == tuple(heldout_loss(model, [each]) for each in batches)
    assert min(evaluator.by_source) < loss < max(evaluator.by_source) and evaluator.sample(model) > 0


def test_a_little_text_is_mixed_in_whole_and_padding_does_not_weigh_in_the_loss(tmp_path):
    (tmp_path / "note.txt").write_text("The tide is late.")
    sources = (write_chats(tmp_path / "a.jsonl", numbered_chats(10, words=2)), tmp_path / "note.txt")
    sources += (write_text(tmp_path / "text.jsonl", 100),)
    run = Run(tmp_path, mix=tuple(SourceSpec(source=str(each), serve=True) for each in sources))
    assert "The tide is late.</s>" in shared_tokenizer().decode(run.epochs().reshape(-1) & TOKEN)
    evaluator = Evaluator(run.manifest, batches=run.data().heldout)
    loss, (chats, note, text) = evaluator.measure(tiny_model(initializer_range=1.0)), evaluator.by_source
    row = run.data().heldout()[0].rows
    density = float((row & TRAINED != 0).sum() / (row & PADDING == 0).sum())
    assert note is None and loss == pytest.approx((density * chats + 127 / 128 * text) / (density + 127 / 128))


def test_a_stored_mixture_gives_the_sequences_that_it_gave_when_written():
    """The folder was written by 0.3.0, from chats and text with BOS tokens. Never regenerate it."""
    folder = RunDir(FIXTURES / "indexes/mixture")
    manifest = manifest_from_bytes(folder.manifest.read_bytes())
    data = PeerData(manifest, folder, PeerConfig(data_cache=0), EventLog(), AssetStore(folder.assets).blobs.get)
    with closing(data.open()) as source:
        shares = range(manifest.data.leased_shares)
        rows = np.array([row for epoch in (0, 1) for share in shares for row, _ in source.sequences(share, epoch, 0)])
    stored = json.loads((folder.root / "rows.json").read_text())
    assert (len(rows), content_digest(rows.astype("<u4").tobytes())) == (stored["count"], stored["digest"])
