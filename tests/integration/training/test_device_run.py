"""Whole runs whose learner is a real process on the simulated accelerator."""

import json
import os
import shutil
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace

import pytest
from peft import AutoPeftModelForCausalLM
from typer.testing import CliRunner

import geo_diloco
from geo_diloco.cli.app import app
from geo_diloco.config import PeerConfig
from geo_diloco.data.tokens import heldout_batches
from geo_diloco.learner.checkpoint.store import load_learner
from geo_diloco.learner.evaluation.heldout import heldout_loss
from geo_diloco.manifest import DataSpec, EvalSpec, InnerSpec, LoraSpec, ModelSpec, RunManifest, StopSpec, SyncSpec
from geo_diloco.models.builder import run_layout
from geo_diloco.node import amend
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.node.resources.estimates import disk_bytes
from geo_diloco.runtime.storage.disk import used_bytes
from tests.support.chats import numbered_chats, published_template, save_chat_model, write_chats
from tests.support.commands import CLI
from tests.support.forks import FORK_CHILDREN, PYTHON
from tests.support.model_folders import LLAMA, tiny_model
from tests.support.peers import Peers
from tests.support.torchrun import REPOSITORY, Torchrun
from tests.support.waiting import wait_until
from tests.support.without_dht import without_dht as without_dht

pytestmark = [pytest.mark.integration, pytest.mark.slow]
ON_DEVICE = ["-m", "tests.support.simulated_device"]
WITHOUT_RESERVE = """
import tests.support.simulated_device
from geo_diloco.__main__ import main
from geo_diloco.node.resources import fitting
fitting.RESERVE_BYTES = 0  # it exceeds a toy card
main()
"""
SMALLER_BENCH = """
import sys, tests.support.simulated_device
from geo_diloco.__main__ import main
from geo_diloco.bench.cases import device
from geo_diloco.demo import processes
from geo_diloco.manifest import DataSpec
device.DataSpec = lambda **sizes: DataSpec(**sizes | {"sequence_length": 256})
processes.PROGRAM = (sys.executable, *processes.PROGRAM[1:])
main()
"""


def lora_run(folder, layers=1, **changes):
    base = tiny_model(vocab_size=256, hidden_size=128, intermediate_size=512, num_hidden_layers=layers).bfloat16()
    base.save_pretrained(folder / "base")
    manifest = RunManifest(
        model=ModelSpec(pretrained=str(folder / "base"), lora=LoraSpec(rank=2, alpha=4.0)),
        data=DataSpec(sequence_length=16, batch_size=2),
        inner=InnerSpec(learning_rate=0.01, warmup_steps=2, schedule="constant"),
        sync=SyncSpec(interval_steps=4, num_fragments=2, overlap_steps=1),
        stop=StopSpec(commits=10_000),
        evaluation=EvalSpec(every_seconds=0, sequences=2),
    )
    return base.float(), replace(manifest, **changes)


@contextmanager
def learner(founder, folder, *flags, capacity=8e9):
    line = [PYTHON, "-c", WITHOUT_RESERVE, "join", founder.invite, "--run-dir", folder / "learner", *flags]
    environment = os.environ | {"SIMULATED_DEVICE_BYTES": str(capacity)}
    with Peers(folder) as peers:
        yield peers.launch("learner", *line, cwd=REPOSITORY, environment=environment)


def wait_for_commits(founder, process, more):
    """The limit of a wait applies to each commit, since a simulated step can take seconds."""
    before = founder.status()["commits"]
    for target in range(before + 1, before + more + 1):
        wait_until(lambda n=target: process.poll() is not None or founder.status()["commits"] >= n, "a commit")
    assert process.poll() is None


def check_export(folder, base, manifest):
    subprocess.run([*CLI, "export", folder / "founder", "--to", folder / "adapter"], check=True)
    trained, batches = AutoPeftModelForCausalLM.from_pretrained(folder / "adapter"), heldout_batches(manifest.data, 16)
    assert heldout_loss(trained.float(), batches) < heldout_loss(base, batches) - 0.5


@pytest.mark.paced
def test_a_learner_fits_a_small_card_pauses_resumes_and_returns_with_another_precision(tmp_path):
    base, manifest = lora_run(tmp_path, layers=5)
    folder, log = tmp_path / "learner", tmp_path / "learner.log"
    with geo_diloco.found(manifest, run_dir=tmp_path / "founder") as founder:
        with learner(founder, tmp_path, capacity=2.9e6) as process:
            wait_for_commits(founder, process, 4)
            assert "on Simulated GPU: bfloat16, micro-batch" in log.read_text()
            assert "base model in 4 bits" in log.read_text()
            subprocess.run([*CLI, "pause", folder], check=True)
            wait_until(lambda: "paused:" in log.read_text(), "the pause")
            subprocess.run([*CLI, "resume", folder], check=True)
            wait_for_commits(founder, process, 4)
            process.terminate()
            assert process.wait() == 0
        steps = load_learner(folder / "checkpoint").step
        with learner(founder, tmp_path, "--dtype", "float16") as process:
            wait_for_commits(founder, process, 4)
            amend(str(tmp_path / "founder"), [f"stop.commits={founder.status()['commits'] + 4}"])
            assert process.wait() == 0
    assert "float16 with loss scaling, micro-batch 2 of 2, no activation checkpointing;" in log.read_text()
    assert "not freed" not in log.read_text() and load_learner(folder / "checkpoint").step > steps
    check_export(tmp_path, base, manifest)


@pytest.mark.paced
def test_a_card_too_small_for_four_bits_streams_the_base_through_a_pause(tmp_path):
    base, manifest = lora_run(tmp_path, layers=10)
    log = tmp_path / "learner.log"
    founding = geo_diloco.found(manifest, run_dir=tmp_path / "founder")
    with founding as founder, learner(founder, tmp_path, capacity=2.7e6) as process:
        wait_for_commits(founder, process, 4)
        assert "base model in 4 bits" in log.read_text()
        assert "are streamed from main memory" in log.read_text()
        subprocess.run([*CLI, "pause", tmp_path / "learner"], check=True)
        wait_until(lambda: "paused:" in log.read_text(), "the pause")
        subprocess.run([*CLI, "resume", tmp_path / "learner"], check=True)
        amend(str(tmp_path / "founder"), [f"stop.commits={founder.status()['commits'] + 8}"])
        assert process.wait() == 0
    assert "not freed" not in log.read_text()
    check_export(tmp_path, base, manifest)


def from_scratch(optimizer):
    sizes = {"vocab_size": 256, "hidden_size": 128, "intermediate_size": 512, "num_hidden_layers": 8}
    return RunManifest(
        model=ModelSpec(config=LLAMA | sizes),
        data=DataSpec(sequence_length=16, batch_size=2),
        inner=InnerSpec(optimizer=optimizer, learning_rate=0.002, warmup_steps=2, schedule="constant"),
        sync=SyncSpec(interval_steps=4, num_fragments=4, overlap_steps=1),
        stop=StopSpec(commits=10_000),
        evaluation=EvalSpec(every_seconds=1, sequences=2),
    )


def disk_estimate(founder, checkpoints):
    """Estimate as a learner does: from the founded manifest, which lists the run's assets."""
    manifest = read_manifest(RunDir(founder.run_dir))
    return disk_bytes(manifest, run_layout(manifest), "learner", PeerConfig(), checkpoints)


@contextmanager
def peak_size(folder):
    """Yield a list whose only item is the largest size that the folder has had, without its log and tape."""
    peak, is_over = [0], threading.Event()

    def watch():
        while not is_over.wait(0.002):
            peak[0] = max(peak[0], used_bytes(*(folder / name for name in ("checkpoint", "blobs", "assets"))))

    with ThreadPoolExecutor(1) as pool:
        watching = pool.submit(watch)
        try:
            yield peak
        finally:
            is_over.set()
        watching.result()


@pytest.mark.paced
@pytest.mark.parametrize(("optimizer", "checkpoints"), [("muon", 1), ("adamw", 2)])
def test_a_small_card_and_a_small_disk_train_from_scratch(tmp_path, monkeypatch, optimizer, checkpoints):
    """The learner also measures for the founder, pauses, is killed, and returns on a larger machine."""
    monkeypatch.setattr("geo_diloco.learner.evaluation.cost.LARGE_PARAMETERS", 0)
    manifest = from_scratch(optimizer)
    layout = run_layout(manifest)
    small = {"capacity": 7 * sum(layout.num_elements)}
    folder, log = tmp_path / "learner", tmp_path / "learner.log"
    with geo_diloco.found(manifest, run_dir=tmp_path / "founder") as founder:
        estimate = disk_estimate(founder, checkpoints)
        limit = "--max-disk", f"{estimate * 1.2 / 1e6:.1f}MB"
        with peak_size(folder) as peak:
            with learner(founder, tmp_path, *limit, **small) as process:
                wait_for_commits(founder, process, 40)
                subprocess.run([*CLI, "pause", folder], check=True)
                wait_until(lambda: "paused:" in log.read_text(), "the pause")
                subprocess.run([*CLI, "resume", folder], check=True)
                wait_for_commits(founder, process, 8)
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()
            shutil.rmtree(folder / "checkpoint")  # as if it had been killed while it replaced its only one
            with learner(founder, tmp_path, *limit, **small) as process:
                wait_for_commits(founder, process, 8)
                process.terminate()
                assert process.wait() == 0
        said = log.read_text()
        steps = load_learner(folder / "checkpoint").step
        with learner(founder, tmp_path) as process:
            wait_for_commits(founder, process, 4)
            amend(str(tmp_path / "founder"), [f"stop.commits={founder.status()['commits'] + 4}"])
            assert process.wait() == 0
        status = founder.status()
    print(f"{said}\npeak size {peak[0]:,}, which is {peak[0] / estimate:.2f} of the estimate")
    assert "so they stay in main memory" in said and "to save disk space" in said
    assert "measured the held-out loss" in said
    assert "disk full" not in said and "not freed" not in said and "out of memory" not in said
    assert 0.8 * estimate <= peak[0] <= estimate
    later = log.read_text().removeprefix(said)
    assert f"resuming after step {steps} " in later and "main memory" not in later
    assert status["heldout"][-1][1] < status["heldout"][0][1] - 1
    subprocess.run([*CLI, "export", folder, "--to", tmp_path / "model"], check=True)


@pytest.mark.paced
def test_a_learner_with_one_checkpoint_catches_up_within_its_disk(tmp_path):
    """After the first absence it fetches the missed updates, and after the second the weights."""
    manifest = from_scratch("muon")
    with geo_diloco.found(manifest, run_dir=tmp_path / "founder") as founder, Peers(tmp_path) as peers:
        estimate = disk_estimate(founder, checkpoints=1)
        peers.learner("steady", founder.invite)
        with peak_size(tmp_path / "small") as peak:
            for sweeps_away in (0, 6, 12):
                wait_for_commits(founder, peers.processes["steady"], 4 * sweeps_away)
                peers.learner("small", founder.invite, "--max-disk", f"{estimate * 1.2 / 1e6:.1f}MB")
                peers.wait(lambda: "training: on" in peers.log("small"), "its first step")
                wait_for_commits(founder, peers.processes["small"], 16)
                assert peers.stop("small") == 0
                assert "disk full" not in peers.log("small")
                assert ("resuming after step" in peers.log("small")) == bool(sweeps_away)
    print(f"peak size {peak[0]:,}, which is {peak[0] / estimate:.2f} of the estimate")
    assert peak[0] <= estimate


@pytest.mark.parametrize(("parallel", "dtype"), [("fsdp", "auto"), ("ddp", "float16")])
@pytest.mark.paced
def test_two_gpus_take_two_batches_in_half_precision(tmp_path, monkeypatch, parallel, dtype):
    """They also measure and answer for the founder."""
    monkeypatch.setattr("geo_diloco.learner.evaluation.cost.LARGE_PARAMETERS", 0)
    # The default corpus differs with each Python, and so would the gain of so short a run.
    text = shutil.copy(REPOSITORY / "LICENSE", tmp_path / "text.txt")
    data = DataSpec(source=str(text), serve=True, sequence_length=16, batch_size=2)
    base, manifest = lora_run(tmp_path, data=data, stop=StopSpec(commits=24))
    with geo_diloco.found(manifest, run_dir=tmp_path / "founder") as founder:
        flags = ("--run-dir", tmp_path / "learner", "--parallel", parallel, "--dtype", dtype)
        with Torchrun(*ON_DEVICE, "join", founder.invite, *flags, env={"SIMULATED_DEVICE_COUNT": "2"}) as job:
            assert job.wait() == 0, job.output
        status = founder.status()
    assert status["heldout_measured_by"]
    assert status["heldout"][0][1] == pytest.approx(heldout_loss(base, heldout_batches(manifest.data, 2)), abs=0.02)
    assert status["samples"]["after"]["commits"] == status["commits"], job.output
    saved = load_learner(tmp_path / "learner" / "checkpoint")
    assert saved.tokens == saved.step * 2 * 32 > 0
    check_export(tmp_path, base, manifest)


def test_one_command_trains_the_default_lora_chat_run_on_all_gpus(tmp_path):
    base = save_chat_model(tmp_path / "base", published_template("smollm2"), initializer_range=0.3)
    chats = write_chats(tmp_path / "chats.jsonl", numbered_chats(600))
    init = ("init", tmp_path / "run.toml", "--model", base, "--lora", "--data", chats, "--device", "cuda", "--private")
    CliRunner().invoke(app, list(map(str, init)), catch_exceptions=False)
    manifest = geo_diloco.load_manifest(tmp_path / "run.toml")
    manifest = replace(manifest, stop=replace(manifest.stop, commits=4))
    with geo_diloco.found(manifest, run_dir=tmp_path / "founder") as founder:
        flags = ("--run-dir", tmp_path / "learner", "--parallel", "ddp")
        with Torchrun(*ON_DEVICE, "join", founder.invite, *flags, env={"SIMULATED_DEVICE_COUNT": "2"}) as job:
            assert job.wait() == 0, job.output
            assert "on 2 x Simulated GPU: bfloat16" in job.output
        assert founder.status()["commits"] >= 4


def test_bench_device_checks_the_accelerator():
    line = [PYTHON, FORK_CHILDREN, "-c", SMALLER_BENCH, "bench", "device", "--size", "1M", "--seconds", "0.1", "--json"]
    result = json.loads(
        subprocess.run(line, cwd=REPOSITORY, check=True, stdout=subprocess.PIPE).stdout.splitlines()[-1]
    )
    assert (result["device"], result["dtype"], result["verdict"]) == ("Simulated GPU", "bfloat16", "as expected"), (
        result
    )
    assert result["tokens_per_s"] > 0 < result["bare_tokens_per_s"]
    assert result["streaming"].startswith("gradient difference 0,")
    assert result["streaming_four_bits"].startswith("gradient difference 0,")
