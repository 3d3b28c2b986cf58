"""LoRA runs: where the base weights come from, and training, resuming and exporting."""

import asyncio
import json
import os
import subprocess
import sys
import time
from dataclasses import replace
from unittest.mock import Mock

import pytest
import torch
from huggingface_hub import constants
from peft import AutoPeftModelForCausalLM, LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

import geo_diloco
from geo_diloco.bench.harness.network import RelayNetwork
from geo_diloco.common.observability import stderr_log
from geo_diloco.config import PeerConfig, changed_manifest, manifest_from_toml
from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.learner.loop.builtin import train
from geo_diloco.manifest import Asset, LoraSpec, ModelSpec, RunManifest, StopSpec
from geo_diloco.models.builder import build_model
from geo_diloco.node import export
from geo_diloco.node.api.standby import Standby
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.resources import preflight
from geo_diloco.node.startup import base_model
from geo_diloco.runtime.storage.store import blob_ref
from geo_diloco.runtime.transfer.throttle import Shaper
from tests.support.commands import CLI, ONLINE
from tests.support.corpus_servers import COMMIT, file_server
from tests.support.model_folders import LLAMA, save_folder
from tests.support.peers import Peers
from tests.support.waiting import LIMIT_S

pytestmark = pytest.mark.integration

MODEL = "HuggingFaceTB/SmolLM2-135M"
TEXT = "".join(f"Note {n}: the tide at pier {n % 13} turned {n * 7 % 60} minutes late.\n" for n in range(4000))
SHORT_TEXT = TEXT[:10_000]
WEIGHTS = bytes(range(256)) * 400
ASSET = Asset(name="base/model.safetensors", digest=blob_ref(WEIGHTS).digest, size=len(WEIGHTS))
HUB_RUN = RunManifest(model=ModelSpec(pretrained="owner/name", revision=COMMIT, lora=LoraSpec()), assets=(ASSET,))
HUB_FILE = f"owner/name/resolve/{COMMIT}/model.safetensors"
TINY_RUN = """
model = {{ pretrained = '{root}/base', lora.rank = 2 }}
data = {{ source = '{root}/input.txt', serve = true, sequence_length = 16, batch_size = 2 }}
sync = {{ interval_steps = 4, num_fragments = 2, overlap_steps = 1 }}
stop.commits = 24
evaluation = {{ every_seconds = 0, sequences = 2 }}
"""
JOIN_AND_REPORT = """
import gc, json, os, sys
from geo_diloco.__main__ import main

os.environ["UNSUPERVISED_GEO_DILOCO"] = "1"  # so that this process is the learner

def on_collection(phase, info):
    for name in ("torch", "transformers", "peft"):
        if name in sys.modules and sys.modules[name].__spec__._initializing:
            interrupted.add(name)

interrupted = set()
gc.callbacks.append(on_collection)
try:
    main()
finally:
    print(json.dumps({"modules": list(sys.modules), "interrupted": list(interrupted), "collects": gc.isenabled()}))
"""


def write(path, data):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)


@pytest.fixture
def hub(tmp_path, monkeypatch):
    write(tmp_path / "hub" / HUB_FILE, WEIGHTS)
    with file_server(tmp_path / "hub") as server:
        template = server.url + "/{repo_id}/resolve/{revision}/{filename}"
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
        monkeypatch.setattr(base_model, "RETRY_DELAYS_S", (0, 0))
        monkeypatch.setenv("HF_TOKEN", "secret")
        yield server


def fetched(root, manifest=HUB_RUN, spend=lambda size: None):
    folder = RunDir(root / "peer")
    asyncio.run(base_model.fetch_base(manifest, folder, Shaper(spend=spend), stderr_log(None, level="info")))
    return {path.read_bytes() for path in folder.assets.rglob("*") if path.is_file()}


@pytest.mark.parametrize("ranges", [True, False])
def test_a_hub_download_resumes_counts_as_traffic_and_sends_no_token(tmp_path, hub, ranges):
    hub.ranges, hub.cuts, spent = ranges, 1, []
    write(tmp_path / "peer" / "assets" / f".{ASSET.digest}.part", WEIGHTS[:1000])
    assert fetched(tmp_path, spend=spent.append) == {WEIGHTS}
    assert sum(spent) == len(WEIGHTS) - 1000 * ranges
    assert set(hub.requests) == {(f"/{HUB_FILE}", None)}


@pytest.mark.parametrize("is_intact", [True, False])
def test_the_hub_cache_is_used_if_it_matches(tmp_path, hub, is_intact):
    cached = tmp_path / f"cache/models--owner--name/snapshots/{COMMIT}/model.safetensors"
    data = WEIGHTS if is_intact else WEIGHTS[::-1]
    write(cached, data)
    assert fetched(tmp_path) == {WEIGHTS}
    assert bool(hub.requests) != is_intact and cached.read_bytes() == data


@pytest.mark.parametrize("status", [0, 401, 503])
def test_a_wrong_or_unavailable_file_is_left_to_peers(tmp_path, hub, status):
    hub.status = status
    write(hub.folder / HUB_FILE, WEIGHTS[::-1])
    assert not fetched(tmp_path) and hub.requests


def test_a_local_folder_in_the_manifest_is_not_read(tmp_path, hub):
    model = replace(HUB_RUN.model, pretrained=str((hub.folder / HUB_FILE).parent))
    assert not fetched(tmp_path, replace(HUB_RUN, model=model)) and not hub.requests


@pytest.mark.slow
@pytest.mark.paced
def test_a_run_on_a_local_base_resumes_and_exports(tmp_path, monkeypatch):
    (tmp_path / "input.txt").write_text(SHORT_TEXT)
    base, home = save_folder(tmp_path / "base"), tmp_path / "founder"
    options = {"run_dir": tmp_path / "learner", "pace_ms": 10, "elector": False}
    with geo_diloco.found(manifest_from_toml(TINY_RUN.format(root=tmp_path)), run_dir=home, port=0) as founder:
        base.rename(tmp_path / "hidden")
        with geo_diloco.join(founder.invite, **options) as peer:
            config = LoraConfig(r=2, lora_alpha=32, target_modules="all-linear")
            model = get_peft_model(build_model(ModelSpec(config=LLAMA, seed=1)), config)
            optimizer = torch.optim.AdamW(model.parameters())
            peer.learner(model, optimizer)
            assert torch.equal(model.lm_head.weight, peer.build_model().lm_head.weight)
    with geo_diloco.found(home, port=0) as founder:
        config = PeerConfig(run_dir=tmp_path / "standby", port=0, announce="127.0.0.1")
        with Standby(geo_diloco.Invite.parse(founder.invite), config):
            with geo_diloco.join(founder.invite, activation_checkpointing=True, **options) as peer:
                train(peer)
            assert founder.wait_finished(LIMIT_S)
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "stranger"))
        export(founder.invite, tmp_path / "merged", merge=True)
        heldout = founder.status()["heldout"]
    assert heldout[-1][1] < heldout[0][1]
    assert (tmp_path / "standby/assets" / ASSET.name).read_bytes() == (home / "assets" / ASSET.name).read_bytes()
    saved = b"".join(path.read_bytes() for path in RunDir(options["run_dir"]).checkpoint.rglob("*") if path.is_file())
    assert b"lora_A" in saved and model.lm_head.weight.numpy().tobytes() not in saved

    export(tmp_path / "learner", tmp_path / "adapter")
    (tmp_path / "hidden").rename(base)
    tokens = torch.arange(8)[None]
    merged, initial = (
        AutoModelForCausalLM.from_pretrained(path)(tokens).logits for path in (tmp_path / "merged", base)
    )
    torch.testing.assert_close(AutoPeftModelForCausalLM.from_pretrained(tmp_path / "adapter")(tokens).logits, merged)
    assert not torch.allclose(merged, initial, atol=1e-3)


@pytest.mark.slow
def test_joining_does_no_needless_work(tmp_path, monkeypatch):
    (tmp_path / "input.txt").write_text(SHORT_TEXT)
    save_folder(tmp_path / "base")
    manifest = replace(manifest_from_toml(TINY_RUN.format(root=tmp_path)), stop=StopSpec(commits=4))
    with geo_diloco.found(manifest, port=0) as founder:
        monkeypatch.setattr(preflight, "SMALL_DOWNLOAD_BYTES", 0)
        monkeypatch.setattr(preflight, "bounded_skeleton", Mock(wraps=preflight.bounded_skeleton))
        with geo_diloco.join(founder.invite, run_dir=tmp_path / "script") as peer:
            preflight.bounded_skeleton.assert_called_once()  # before the download
            peer.prepare(fit=True)
            peer.build_model(on_device=True)
        preflight.bounded_skeleton.assert_called_once()
        command = [sys.executable, "-c", JOIN_AND_REPORT, "join", founder.invite, "--device=cpu"]
        report = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout.splitlines()[-1])
        assert founder.wait_finished(LIMIT_S)
    unneeded = {"bitsandbytes", "numba", "prometheus_client"}
    assert not unneeded.intersection(report["modules"])
    assert not report["interrupted"]
    assert report["collects"]


@pytest.mark.benchmark
@pytest.mark.timeout(1500)
def test_two_learners_adapt_a_hub_model_over_one_megabit(tmp_path):
    probe = f"import huggingface_hub; huggingface_hub.hf_hub_download({MODEL!r}, 'model.safetensors')"
    if subprocess.run([sys.executable, "-c", probe], env=ONLINE, capture_output=True, check=False).returncode:
        pytest.skip(f"{MODEL} can't be downloaded from the Hugging Face hub")
    corpus, manifest, adapter = tmp_path / "input.txt", tmp_path / "run.toml", tmp_path / "adapter"
    corpus.write_text(TEXT)
    init = ["init", manifest, "--model", MODEL, "--lora", "--data", corpus, "--device", "cpu"]
    subprocess.run([*CLI, *init], env=ONLINE, check=True)
    shorter = {
        "data": {"sequence_length": 32, "batch_size": 1},
        "sync": {"interval_steps": 8, "num_fragments": 8, "quorum": 2},
        "stop": {"commits": 24, "tokens": 0},
    }
    manifest.write_text(
        toml_from_manifest(changed_manifest(geo_diloco.load_manifest(manifest), shorter, source="test"))
    )
    with RelayNetwork() as network, Peers(tmp_path) as peers:
        start = ["start", manifest, "--json", *network.flags("founder")]
        founder = peers.start("founder", *start, environment=ONLINE)
        network.started("founder", founder.pid)
        network.started("test", os.getpid())
        invite, learners = peers.wait_printed("founder")["invite"], []
        for name in "ab":
            network.shape(name, 125_000, 125_000, 0.05)
            empty = dict.fromkeys(("XDG_STATE_HOME", "HF_HOME", "HF_HUB_CACHE"), str(tmp_path / name))
            learners.append(peers.start(name, "join", invite, "--pace", "4000", environment=ONLINE | empty))
            network.started(name, learners[-1].pid)
        assert [learner.wait() for learner in learners] == [0, 0]
        while len(heldout := geo_diloco.fetch_status(invite)["heldout"]) < 2:
            time.sleep(0.5)
        export(invite, adapter)
        traffic = [network.passed()[name, "founder"] for name in "ab"]
    print(f"held-out loss by commit: {heldout}; bytes up and down: {traffic}")
    assert heldout[-1][1] < heldout[0][1] - 0.1
    assert all(up > 1e6 and 1e6 < down < 60e6 for up, down in traffic)  # the base has 269 MB

    tokens = AutoTokenizer.from_pretrained(adapter)(TEXT[-200:], return_tensors="pt").input_ids[:, :32]
    model = AutoPeftModelForCausalLM.from_pretrained(adapter, dtype=torch.float32)
    with model.disable_adapter():
        before = model(tokens, labels=tokens).loss
    assert model(tokens, labels=tokens).loss < before - 0.1
