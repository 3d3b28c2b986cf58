"""Every example and every Python snippet of the manual trains on the accelerator, or on the CPU if there is none.

They run in this process, which saves their imports. A snippet's free names get what its page says that they are.
"""

import gc
import json
import re
import runpy
import sys
import textwrap
from dataclasses import replace
from functools import partial

import pytest
import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState, GradientState
from torch.utils.data import DataLoader
from transformers import DistilBertConfig, DistilBertForMaskedLM, Trainer, TrainingArguments, pipeline

import geo_diloco
from geo_diloco.learner.step import Learner
from geo_diloco.manifest import DataSpec, EvalSpec, LoraSpec, ModelSpec, RunManifest, StopSpec, SyncSpec
from tests.support.chats import chat_tokenizer, numbered_chats, published_template, save_chat_model, write_chats
from tests.support.devices import ACCELERATOR
from tests.support.examples import snippets
from tests.support.forks import PYTHON
from tests.support.model_folders import LLAMA, tiny_model
from tests.support.script_runs import command, script_run
from tests.support.torchrun import REPOSITORY, Torchrun
from tests.support.without_dht import without_dht as without_dht

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:.*pin_memory")]

DEVICE = ACCELERATOR or "cpu"
SIMULATION = sys.modules.get("tests.support.simulated_device")
EXAMPLES = REPOSITORY / "examples"
SNIPPETS = snippets(REPOSITORY)
NEW_LOOP = "training-scripts: A new loop"
STEPS = 3
TEXT_RUN = RunManifest(
    model=ModelSpec(config=LLAMA),
    data=DataSpec(sequence_length=16, batch_size=2),
    sync=SyncSpec(interval_steps=4, num_fragments=2, overlap_steps=1),
    evaluation=EvalSpec(sequences=2),
    stop=StopSpec(commits=10_000),
)
COVERED = set()


def covers(*names):
    """Run a test with each of these examples and snippets as `name`."""
    COVERED.update(names)
    return pytest.mark.parametrize(
        "name", [pytest.param(name, marks=[pytest.mark.device, pytest.mark.slow]) for name in names]
    )


def test_every_example_and_snippet_has_a_test():
    assert {*SNIPPETS, "talk.py", "reference.py", *(path.name for path in EXAMPLES.glob("[0-9]*.py"))} == COVERED


def run(name, *arguments, **given):
    """Run an example or a snippet as the main program."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", [name, *arguments])
        if arguments:
            patch.setenv("GEO_DILOCO_INVITE", arguments[0])
        if name in SNIPPETS:
            exec(compile(SNIPPETS[name], name, "exec"), given)
        else:
            runpy.run_path(str(EXAMPLES / name), run_name="__main__")


def run_part(name, *arguments, **given):
    """Run a snippet that leaves out its imports."""
    classes = {each.__name__: each for each in (DataLoader, Trainer, TrainingArguments)}
    run(name, *arguments, geo_diloco=geo_diloco, torch=torch, **classes, **given)


@pytest.fixture(scope="module", autouse=True)
def _free_the_device():
    yield
    gc.collect()  # later tests count the device's memory


@pytest.fixture(autouse=True)
def _own_machine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(EXAMPLES)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    if SIMULATION:
        SIMULATION.show_to_trainers(monkeypatch)
    yield
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()


@pytest.fixture
def trains(monkeypatch):
    """Require steps on the device."""
    devices = []
    step = Learner.step

    def recorded(learner, *args, **kwargs):
        devices.append(next(learner.model.parameters()).device.type)
        return step(learner, *args, **kwargs)

    monkeypatch.setattr(Learner, "step", recorded)
    yield
    assert len(devices) >= STEPS
    assert set(devices) == {DEVICE}


@pytest.fixture
def trains_briefly(trains, monkeypatch):
    """Leave after a few steps, as with Ctrl-C, so that the next test can use the run."""
    step = Learner.step

    def limited(learner, *args, **kwargs):
        if learner.num_steps >= STEPS:
            learner.control.leave("test")
        return step(learner, *args, **kwargs)

    monkeypatch.setattr(Learner, "step", limited)


@pytest.fixture(params=["bf16", "fp16"] if SIMULATION else [None])
def each_card(request, monkeypatch):
    """Require the precision that suits a card with bfloat16, and one without."""
    if SIMULATION:
        monkeypatch.setattr(SIMULATION.gpu, "has_bfloat16", request.param == "bf16")
    yield
    assert request.param in (None, AcceleratorState().mixed_precision)


@pytest.fixture(scope="module")
def text_run(tmp_path_factory):
    with geo_diloco.found(TEXT_RUN, run_dir=tmp_path_factory.mktemp("text") / "founder", port=0) as founder:
        yield founder.invite


@pytest.fixture(scope="module")
def chat_run(tmp_path_factory):
    root = tmp_path_factory.mktemp("chat")
    base = str(save_chat_model(root / "base", published_template("smollm2")))
    chats = str(write_chats(root / "chats.jsonl", numbered_chats(300)))
    data = DataSpec(source=chats, serve=True, tokenizer=base, sequence_length=256, batch_size=2)
    manifest = replace(TEXT_RUN, model=ModelSpec(pretrained=base, lora=LoraSpec(rank=2)), data=data)
    with geo_diloco.found(manifest, run_dir=root / "founder", port=0) as founder:
        yield founder.invite


def own_model():
    model = tiny_model().to(DEVICE)
    return model, torch.optim.AdamW(model.parameters())


def own_rows():
    return [{"input_ids": row, "labels": row} for row in torch.randint(256, (64, 8))]


def train_step(model, optimizer, batch):
    loss = model(**{name: tensor.to(DEVICE) for name, tensor in batch.items()}).loss
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    return loss


@covers(NEW_LOOP, "01_join_a_run.py")
def test_a_whole_script_needs_only_an_invite(name, text_run, trains_briefly):
    run(name, text_run)


@covers(NEW_LOOP)
def test_a_new_loop_trains_adapters_on_chats(name, chat_run, trains_briefly):
    run(name, chat_run)


@covers(NEW_LOOP)
@pytest.mark.skipif(not SIMULATION, reason="needs the simulated accelerator")
def test_a_new_loop_avoids_a_full_card(name, text_run, trains_briefly, monkeypatch):
    full = SIMULATION.Card(capacity=8 * 10**9, used=79 * 10**8)
    free = SIMULATION.Card(capacity=8 * 10**9)
    monkeypatch.setattr(SIMULATION.gpu, "cards", [full, free])
    monkeypatch.setattr(SIMULATION.gpu, "selected", None)
    monkeypatch.setattr("geo_diloco.node.machine.hardware._reserved", set())
    run(name, text_run)
    assert free.peak > 0 == full.peak


@covers("05_accelerate.py", "07_trainer.py", "post-training: Trainer on GPUs")
def test_a_framework_takes_the_cards_precision(name, text_run, trains_briefly, each_card):
    run_part(name, text_run, invite=text_run)


@covers("08_sft_trainer.py")
def test_trl_takes_the_cards_precision(name, chat_run, trains_briefly, each_card):
    run(name, chat_run)


@covers("clusters: Your own script")
def test_a_script_for_ranks_runs_alone(name, text_run, trains_briefly):
    run_part(name, text_run)


@covers("training-scripts: Existing loops")
def test_an_existing_loop(name, text_run, trains_briefly):
    def train(model, optimizer, loader):
        for batch in loader:
            train_step(model, optimizer, batch)

    model, optimizer = own_model()
    given = {"model": model, "optimizer": optimizer, "loader": DataLoader(own_rows()), "train": train}
    run_part(name, invite=text_run, accelerator=Accelerator(), **given)


@covers("post-training: Trainer on the run's corpus")
def test_the_trainers_callback(name, text_run, trains_briefly):
    with geo_diloco.join(text_run) as peer:
        run_part(name, peer=peer, model=peer.build_model(), arguments=TrainingArguments(max_steps=100))


@covers(
    "training-scripts: Chat runs",
    "training-scripts: Learning rate",
    "training-scripts: Smaller batches",
    "data: Each site's loss",
)
def test_lines_for_a_script_that_has_a_learner(name, chat_run, monkeypatch):
    def evaluate(model):
        return model(**{key: tensor.to(DEVICE) for key, tensor in peer.batches()[0].items()}).loss

    with geo_diloco.join(chat_run) as peer:
        model = peer.build_model().to(peer.device)
        optimizer = torch.optim.AdamW(model.parameters())
        learner = peer.learner(model, optimizer)
        endless = peer.batches
        monkeypatch.setattr(peer, "batches", lambda **options: [next(endless(**options))])
        given = {"peer": peer, "model": model, "optimizer": optimizer, "learner": learner}
        run_part(name, evaluate=torch.no_grad()(evaluate), **given)


@covers("02_dense.py", "03_mixture_of_experts.py", "04_vision.py", "09_vision_language.py")
def test_an_example_with_its_own_manifest(name, tmp_path, trains_briefly):
    manifest = runpy.run_path(str(EXAMPLES / name))["MANIFEST"]
    with geo_diloco.found(manifest, run_dir=tmp_path / "founder", port=0) as founder:
        run(name, founder.invite)


@covers("06_fsdp2.py")
def test_an_example_under_torchrun(name, tmp_path):
    install = f"import {SIMULATION.__name__}; " if SIMULATION else ""
    code = f"{install}import runpy; runpy.run_path({str(EXAMPLES / name)!r}, run_name='__main__')"
    ranks = 2 if SIMULATION or torch.accelerator.device_count() != 1 else 1
    with geo_diloco.found(replace(TEXT_RUN, stop=StopSpec(commits=4)), run_dir=tmp_path / "founder", port=0) as founder:
        line = ("--no-python", PYTHON, "-c", code, founder.invite)
        with Torchrun(*line, ranks=ranks, env={"SIMULATED_DEVICE_COUNT": "2"}) as job:
            assert job.wait() == 0
            assert f"on {DEVICE}" in job.output
        assert founder.status()["commits"] >= 4


@covers("training-scripts: Change the script", "training-scripts: Report accuracy")
def test_a_script_with_its_own_model(name, tmp_path, monkeypatch, trains_briefly):
    method = textwrap.indent(SNIPPETS[name], "    ") if name.endswith("accuracy") else ""
    module = "measured_cnn" if method else "plain_cnn"
    script = SNIPPETS["training-scripts: Change the script"].replace("\n\ndef train", f"\n{method}\n\ndef train")
    (tmp_path / f"{module}.py").write_text(script)
    monkeypatch.syspath_prepend(tmp_path)
    command("init", "run.toml", "--factory", f"{module}:Net")
    with geo_diloco.found(tmp_path / "run.toml", run_dir=tmp_path / "founder", port=0) as founder:
        monkeypatch.setenv("GEO_DILOCO_INVITE", founder.invite)
        model = runpy.run_path(f"{module}.py", run_name="__main__")["model"]
    assert not method or model.heldout_metrics()["loss"] > 0


@covers("post-training: Adapt your script", "post-training: The data", "post-training: The data 2")
def test_lines_for_a_script_run(name, tmp_path, trains):
    model, optimizer = own_model()
    trainer = Trainer(model, TrainingArguments(), train_dataset=own_rows())
    given = {"model": model, "optimizer": optimizer, "trainer": trainer, "dataset": own_rows()}
    with script_run(tmp_path, "--epochs", 2) as invite:
        run_part(name, invite, train_step=partial(train_step, model, optimizer), **given)
        if name == "post-training: The data":  # it shows only the line before this one
            trainer.train()
        assert geo_diloco.fetch_status(invite)["finished"]


@covers("post-training: Lightning")
@pytest.mark.filterwarnings("ignore:The `srun` command is available")  # .ci/tools installs it
def test_lines_for_lightning(name, tmp_path, monkeypatch):
    import lightning

    with script_run(tmp_path, "--epochs", 2) as invite:
        monkeypatch.setenv("GEO_DILOCO_INVITE", invite)
        given = {"geo_diloco": geo_diloco, "lightning": lightning}
        exec(SNIPPETS[name], given)
        with given["peer"]:
            attached = [type(each).__module__ for each in given["trainer"].callbacks]
    assert any(each.startswith("geo_diloco") for each in attached)


@covers("10_grpo.py", "11_dpo.py")
def test_trls_examples_finish_their_runs(name, tmp_path, trains, each_card):
    metric, epochs = {"10_grpo.py": ("reward", 0.006), "11_dpo.py": ("rewards/accuracies", 0.05)}[name]
    with script_run(tmp_path, "--lora", "--maximize", metric, "--epochs", epochs) as invite:
        run(name, invite)
        assert geo_diloco.fetch_status(invite)["finished"]
        command("export", invite, "--to", tmp_path / "model")
    assert metric in (tmp_path / "model" / "README.md").read_text()


@covers("12_classifier.py")
def test_the_classifier_example_exports_a_model_for_pipeline(name, tmp_path, trains):
    torch.manual_seed(0)
    config = DistilBertConfig(vocab_size=600, dim=128, hidden_dim=32, n_layers=1, n_heads=2)
    DistilBertForMaskedLM(config).save_pretrained(tmp_path / "base")
    tokenizer = chat_tokenizer()
    tokenizer.pad_token = "<s>"
    tokenizer.save_pretrained(tmp_path / "base")
    rows = [{"text": "tide", "label": "wet"}, {"text": "pier", "label": "dry"}]
    (tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, rows * 400)))
    with script_run(tmp_path, "--labels", "dry,wet", "--maximize", "eval_accuracy") as invite:
        run(name, invite, str(tmp_path / "rows.jsonl"))
        command("export", invite, "--to", tmp_path / "model")
    classify = pipeline("text-classification", str(tmp_path / "model"))
    assert [each["label"] for each in classify(["tide", "pier"])] == ["wet", "dry"]
    assert "eval_accuracy" in (tmp_path / "model" / "README.md").read_text()


@pytest.fixture(scope="module")
def exports(chat_run, tmp_path_factory):
    root = tmp_path_factory.mktemp("exports")
    command("export", chat_run, "--to", root / "my-adapter")
    command("export", chat_run, "--to", root / "my-model", "--merge")
    return root


@covers(
    "exporting: transformers",
    "exporting: transformers 2",
    "running: 8. Load the model",
    "talk.py",
)
def test_an_export_is_used(name, exports, monkeypatch, capsys):
    monkeypatch.chdir(exports)
    monkeypatch.setattr("transformers.pipeline", partial(pipeline, device=DEVICE))  # its default on a GPU that it knows
    typed = iter(["Hi", ""])
    monkeypatch.setattr("builtins.input", lambda prompt: next(typed))
    run(name, *(["my-model"] if name == "talk.py" else []))
    assert capsys.readouterr().out


@covers("reference.py")
def test_the_algorithm_in_one_file_learns(name, capsys):
    """It uses no accelerator. tests/sim/test_reference.py compares it with the package."""
    run(name)
    losses = [float(loss) for loss in re.findall(r"held-out loss (\S+)", capsys.readouterr().out)]
    assert losses[-1] < 0.6 * losses[0], losses
