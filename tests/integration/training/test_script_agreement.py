"""A script that is not the run's is refused before it trains, and the remedy in the message works."""

import re
import shlex
import signal

import pytest
import torch
import transformers

import geo_diloco
from geo_diloco.errors import DataError, LayoutError, ModelError
from geo_diloco.node import restore
from tests.support.script_runs import command, script_run, start, train_in
from tests.support.script_tasks import TEXTS, arguments, classifier, names, save_encoder, tagger

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore"), pytest.mark.usefixtures("direct_peers")]

LABELS = ("--labels", "no,yes")


@pytest.fixture(autouse=True)
def _base(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_encoder(tmp_path / "base")


def script(root, make=None, **changes):
    return (make or classifier(**names("no", "yes")))(root / "base", lambda model: model, arguments(root, **changes))


def stopping_after(steps, trainer):
    class Interrupt(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step == steps:
                trainer.remove_callback(self)
                signal.raise_signal(signal.SIGINT)

    trainer.add_callback(Interrupt())
    return trainer


def refusal(root, invite, trainer, kind=ModelError, name="refused"):
    with pytest.raises(kind) as caught:
        train_in(invite, trainer, run_dir=root / name)
    assert trainer.state.global_step == 0
    return str(caught.value)


def finish_run(root, trainer):
    with start(root / "run.toml", root / "second") as founder:
        train_in(founder.invite, trainer, run_dir=root / "accepted")
        assert founder.status()["finished"]
    command("export", root / "second", "--to", root / "export")


@pytest.mark.parametrize("flags", [("--labels", "yes,no"), ("--labels", "a,b,c"), ()], ids=["order", "count", "class"])
def test_other_labels_are_refused_with_the_flag_that_fits(tmp_path, flags):
    with script_run(tmp_path, *flags) as invite:
        message = refusal(tmp_path, invite, script(tmp_path), ModelError if flags else LayoutError)
    command("init", "--model", "base", "--script", *shlex.split(re.search(r"with `(.*?)`", message)[1]))
    finish_run(tmp_path, script(tmp_path))
    assert transformers.AutoConfig.from_pretrained(tmp_path / "export").id2label == {0: "no", 1: "yes"}


def with_new_token(base, adapt, options):
    trainer = classifier(**names("no", "yes"))(base, adapt, options)
    trainer.processing_class.add_tokens(["[NEW]"])
    trainer.model.resize_token_embeddings(len(trainer.processing_class))
    return trainer


def with_other_vocabulary(base, adapt, options):
    trainer = classifier(**names("no", "yes"))(base, adapt, options)
    words = sorted(trainer.processing_class.get_vocab())
    trainer.processing_class = transformers.BertTokenizer(vocab={word: number for number, word in enumerate(words)})
    return trainer


@pytest.mark.parametrize(
    ("make", "cause"),
    [(with_new_token, "added tokens"), (tagger, "BertForTokenClassification"), (with_other_vocabulary, "tokenizer")],
)
def test_another_model_is_refused_and_a_run_from_its_saved_folder_takes_it(tmp_path, make, cause):
    with script_run(tmp_path, *LABELS) as invite:
        trainer = script(tmp_path, make)
        message = refusal(tmp_path, invite, trainer, (LayoutError, ModelError))
    assert cause in message
    folder = re.search(r'save_pretrained\("(.*?)"\)', message)[1]
    trainer.model.save_pretrained(folder)
    (trainer.processing_class or trainer.data_collator.tokenizer).save_pretrained(folder)
    command(*shlex.split(re.search(r"`geo-diloco (.*?)`", message)[1]))
    finish_run(tmp_path, script(tmp_path, make))


def test_a_script_without_label_names_takes_the_owners(tmp_path):
    command("init", "--model", "base", "--script", *LABELS)
    finish_run(tmp_path, script(tmp_path, classifier(num_labels=2)))
    assert transformers.pipeline("text-classification", "export")(TEXTS[0])[0]["label"] in ("no", "yes")


def test_a_later_learner_must_agree_with_the_first_even_after_a_restore(tmp_path):
    first = classifier(hidden_act="relu", **names("no", "yes"))
    command("init", "--model", "base", "--script", *LABELS)
    with start(tmp_path / "run.toml", tmp_path / "founder", backup=str(tmp_path / "backup")) as founder:
        train_in(founder.invite, stopping_after(2, script(tmp_path, first)), run_dir=tmp_path / "first")
    restore(tmp_path / "backup", tmp_path / "founder" / "key.pem", run_dir=tmp_path / "restored")
    with geo_diloco.found(tmp_path / "restored") as founder:
        message = refusal(tmp_path, founder.invite, script(tmp_path))
        assert re.search('hidden_act.* here and "relu" in the run', message)
        other_dropout = classifier(hidden_act="relu", hidden_dropout_prob=0.3, **names("no", "yes"))
        train_in(founder.invite, script(tmp_path, other_dropout), run_dir=tmp_path / "refused")
        assert founder.status()["finished"]
    command("export", "restored", "--to", "export")
    assert transformers.AutoConfig.from_pretrained("export").hidden_act == "relu"


def test_a_learner_that_is_alone_may_correct_its_script_until_work_is_merged(tmp_path):
    with script_run(tmp_path, *LABELS) as invite:
        for activation in ("relu", "silu"):
            with geo_diloco.join(invite, run_dir=tmp_path / "learner") as peer:
                model = script(tmp_path, classifier(hidden_act=activation)).model
                peer.learner(model, torch.optim.AdamW(model.parameters()))
        assert "silu" in refusal(tmp_path, invite, script(tmp_path))


def test_other_rows_are_refused_unless_they_are_the_machines_own(tmp_path):
    changes = {"or their order, differ": list.reverse, "has 31 rows, and the first learner's 32": list.pop}
    with script_run(tmp_path, *LABELS) as invite:
        assert "first learner" not in train_in(invite, stopping_after(2, script(tmp_path)), run_dir=tmp_path / "first")
        for number, (problem, change) in enumerate(changes.items(), 1):
            later = stopping_after(1, script(tmp_path))
            change(later.train_dataset)
            assert problem in refusal(tmp_path, invite, later, DataError, name=f"later-{number}")
        train_in(invite, later, own_data=True, run_dir=tmp_path / "later-2")
        assert later.state.global_step > 0
        longer = script(tmp_path, num_train_epochs=3)
        assert "96 samples, and the first learner's 64" in train_in(invite, longer, run_dir=tmp_path / "longer")


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, rows):
        self._rows = rows

    def __iter__(self):
        return iter(self._rows)


@pytest.mark.parametrize("kind", ["stream", "sampler"])
def test_rows_that_the_run_cannot_divide_have_one_reader(tmp_path, kind):
    def undivided():
        trainer = stopping_after(2, script(tmp_path, max_steps=40))
        if kind == "stream":
            trainer.train_dataset = Stream(trainer.train_dataset)
        else:
            trainer._get_train_sampler = lambda *_: torch.utils.data.WeightedRandomSampler([1] * 32, 32)
        return trainer

    with script_run(tmp_path, *LABELS) as invite:
        train_in(invite, undivided(), run_dir=tmp_path / "first")
        assert "the same rows as the first one" in refusal(tmp_path, invite, undivided(), DataError)
        for name, own_data in (("first", False), ("refused", True)):
            trainer = undivided()
            train_in(invite, trainer, own_data=own_data, run_dir=tmp_path / name)
            assert trainer.state.global_step > 0


def test_an_interrupted_cell_runs_again(tmp_path):
    trainer = stopping_after(3, script(tmp_path, eval_strategy="no"))
    with script_run(tmp_path, *LABELS) as invite:
        train_in(invite, trainer)
        assert not geo_diloco.fetch_status(invite)["finished"]
        train_in(invite, trainer)
        assert geo_diloco.fetch_status(invite)["tokens_total"] == 64


def test_a_frozen_layer_is_named_and_can_be_unfrozen_by_its_rate(tmp_path):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = script(tmp_path).model
            self.early = list(self.net.bert.embeddings.parameters())

        def training_step(self, batch):
            if self.global_step == 2:
                assert torch.equal(self.early[0], initial)
                self.optimizers().optimizer.param_groups[0]["lr"] = 0.1
            return self.net(input_ids=batch, labels=batch[:, 0] % 2).loss

        def configure_optimizers(self):
            rest = [each for each in self.parameters() if each not in set(self.early)]
            optimizer = torch.optim.SGD([{"params": self.early, "lr": 0.0}, {"params": rest}], 0.1)
            return [optimizer], [
                {"scheduler": torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9), "interval": "step"}
            ]

    def fit(module):
        trainer = lightning.Trainer(accelerator="cpu", max_epochs=1, barebones=True)
        geo_diloco.join(invite).attach_trainer(trainer)
        trainer.fit(module, torch.utils.data.DataLoader(torch.arange(32).view(16, 2), 4))

    with script_run(tmp_path, *LABELS) as invite:
        module = Module()
        initial = module.early[0].detach().clone()
        module.net.bert.embeddings.requires_grad_(False)
        with pytest.raises(LayoutError, match=r"'bert\.embeddings.* is frozen here.*learning rate at 0"):
            fit(module)
        fit(module.requires_grad_(True))
    assert not torch.equal(module.early[0], initial)
