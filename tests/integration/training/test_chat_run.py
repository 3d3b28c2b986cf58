"""Chat runs with real processes: the README's commands, scripts, and several ranks."""

import sys
from dataclasses import replace
from itertools import islice
from types import SimpleNamespace

import pytest
import torch
from transformers import AutoModelForCausalLM

import geo_diloco
from geo_diloco.data.chat.batch import MaskedBatch
from geo_diloco.errors import UserError
from geo_diloco.learner.loop.builtin import make_optimizer, training_loss
from geo_diloco.manifest import DataSpec, EvalSpec, ModelSpec, RunManifest, SourceSpec, StopSpec, SyncSpec
from tests.support.chats import (
    WORDS,
    numbered_chats,
    published_template,
    save_chat_model,
    write_chats,
)
from tests.support.examples import example
from tests.support.model_folders import tiny_model
from tests.support.packed_batches import EXAMPLES, alone, assert_gradients, packed
from tests.support.torchrun import run_ranks
from tests.support.waiting import LIMIT_S
from tests.support.without_dht import without_dht as without_dht

pytestmark = pytest.mark.integration


def mixture(folder):
    base = str(save_chat_model(folder / "base", published_template("smollm2"), initializer_range=0.3))
    (folder / "notes.txt").write_text(" ".join(WORDS * 2000))
    sources = [write_chats(folder / "chats.jsonl", numbered_chats(300)), folder / "notes.txt"]
    mix = tuple(SourceSpec(source=str(each), weight=w, serve=True) for each, w in zip(sources, (3.0, 1.0), strict=True))
    return RunManifest(
        model=ModelSpec(pretrained=base),
        data=DataSpec(tokenizer=base, sequence_length=256, batch_size=3, mix=mix),
        sync=SyncSpec(interval_steps=4, num_fragments=2, overlap_steps=1),
        evaluation=EvalSpec(sequences=4, prompts=("tide pier",)),
        stop=StopSpec(commits=6),
    )


@pytest.mark.slow
@pytest.mark.paced
def test_a_script_gets_masked_batches_and_the_status_each_sources_loss(tmp_path):
    with (
        geo_diloco.found(mixture(tmp_path), run_dir=tmp_path / "founder", port=0) as founder,
        geo_diloco.join(founder.invite, run_dir=tmp_path / "learner", pace_ms=20) as peer,
    ):
        model = AutoModelForCausalLM.from_pretrained(tmp_path / "base")  # its config turns the cache on
        learner = peer.learner(model, make_optimizer(model, peer.manifest.inner))
        with pytest.raises(UserError, match=r"peer\.batches\(\)"):
            peer.data()
        row = next(each for each in islice(peer.dataset(), 30) if (each["labels"][1:] == -100).any())
        start, stop = (row["position_ids"] == 0).nonzero().flatten().tolist()[1:3]
        with torch.no_grad():
            together = model(**{name: each[None] for name, each in row.items()}).logits[:, start:stop]
            torch.testing.assert_close(together, model(row["input_ids"][None, start:stop]).logits, atol=1e-4, rtol=0)
        for batch in peer.batches():
            model(**batch).loss.backward()
            learner.optimizer.step()
            learner.optimizer.zero_grad()
            if learner.step(batch["input_ids"].numel()):
                break
        assert founder.wait_finished(timeout_s=LIMIT_S)
        status = founder.status()
    assert [(each["name"], each["weight"]) for each in status["heldout_sources"]] == [
        ("chats.jsonl", 0.75),
        ("notes.txt", 0.25),
    ]
    losses = [each["loss"] for each in status["heldout_sources"]]
    assert min(losses) < status["heldout"][-1][1] < max(losses) and status["epoch"] > 0
    (answer,) = status["answers"][-1]["texts"]
    assert status["answers"][-1]["commits"] == status["commits"] and answer and "tide pier" not in answer


@pytest.mark.slow
@pytest.mark.paced
def test_the_sft_trainer_example_lowers_the_heldout_loss(repository, tmp_path):
    manifest = replace(mixture(tmp_path), stop=StopSpec(commits=20))
    with geo_diloco.found(manifest, run_dir=tmp_path / "founder", port=0) as founder:
        assert "done after" in example(repository, "08_sft_trainer.py", founder.invite)
        assert founder.wait_finished(timeout_s=LIMIT_S)
        losses = [loss for _, loss, _ in founder.status()["heldout"]]
    assert losses[-1] < 0.9 * losses[0]


def on_two_ranks(invite):
    from geo_diloco.learner.distributed.parallel import ParallelPasses, shard_model
    from geo_diloco.models import loss

    with geo_diloco.join(invite, parallel="ddp") as peer:
        model = peer.build_model()
        peer.learner(model, make_optimizer(model, peer.manifest.inner))
        counts = [None, None]
        torch.distributed.all_gather_object(counts, int((next(peer.batches())["labels"] != -100).sum()))
        assert peer.loss_scale == pytest.approx(2 * counts[peer.rank] / sum(counts))

        _, gradients = alone(tiny_model(initializer_range=0.3), EXAMPLES)
        own = MaskedBatch(packed(EXAMPLES).rows.tensor_split([1])[peer.rank], True)
        for is_sharded in (False, True):
            for micro_batch in (0, 1, 3):
                loss.VOCABULARY_MIN = 1 if micro_batch else 10**6  # the sliced loss, or the model's own
                model = tiny_model(initializer_range=0.3)
                if is_sharded:
                    shard_model(model, peer.device)
                control = SimpleNamespace(pause_reasons=())
                learner = SimpleNamespace(model=model, control=control, wait_if_paused=bool, should_stop=bool)
                ParallelPasses(learner, training_loss, micro_batch).run(own)
                assert_gradients(model, gradients)
    sys.stdout.write("equal\n")


@pytest.mark.slow
def test_two_ranks_give_the_gradient_of_the_examples_alone(tmp_path):
    with geo_diloco.found(mixture(tmp_path), run_dir=tmp_path / "founder", port=0) as founder:
        assert run_ranks(on_two_ranks, founder.invite).count("equal\n") == 2
