"""The README's four commands, with learners that have only the invite."""

import os
import shutil
import subprocess
import sys
from itertools import islice

import pytest
import torch

import geo_diloco
from geo_diloco.config import PeerConfig, changed_manifest
from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.errors import ConsentError, DataError
from geo_diloco.manifest import DataSpec, ElectionSpec, ModelSpec, RunManifest
from geo_diloco.node.api.standby import Standby
from tests.support.commands import CLI, ONLINE
from tests.support.forks import PYTHON
from tests.support.peers import Peers
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

MODEL = "EleutherAI/pythia-14m"
TINY = {"model_type": "gpt2", "vocab_size": 256, "n_embd": 8, "n_layer": 1, "n_head": 1, "n_positions": 16}
PATIENT_FOUNDER = """
from geo_diloco.__main__ import main
from geo_diloco.node.api import launch
launch.LINGER_S = 900.0  # on a busy machine, the export may need more than the usual minute to start
main()
"""


def machine(root):
    """The environment of a machine with its own home folder and no hub."""
    return os.environ | {name: str(root) for name in ("HOME", "XDG_STATE_HOME", "HF_HOME", "HF_HUB_CACHE")}


@pytest.mark.timeout(900)
@pytest.mark.slow
def test_a_hub_model_trains_on_a_served_corpus_and_its_export_generates_text(tmp_path):
    probe = f"import huggingface_hub; huggingface_hub.hf_hub_download({MODEL!r}, 'model.safetensors')"
    if subprocess.run([sys.executable, "-c", probe], env=ONLINE, capture_output=True, check=False).returncode:
        pytest.skip(f"{MODEL} can't be downloaded from the Hugging Face hub")
    corpus, manifest = tmp_path / "corpus", tmp_path / "run.toml"
    corpus.mkdir()
    lines = (f"Note {n}: the tide at pier {n % 13} turned {n * 7 % 60} minutes late.\n" for n in range(4000))
    (corpus / "input.txt").write_text("".join(lines))
    init = ["init", manifest, "--model", MODEL, "--data", corpus, "--device", "cpu"]
    subprocess.run([*CLI, *init], env=ONLINE, check=True)
    written = geo_diloco.load_manifest(manifest)
    shorter = {
        "data": {"sequence_length": 64, "batch_size": 2},
        "sync": {"interval_steps": 4, "num_fragments": 4, "quorum": 2},
        "stop": {"commits": 1000, "tokens": 0},
        "evaluation": {"sequences": 8},
    }
    manifest.write_text(toml_from_manifest(changed_manifest(written, shorter, source="test")))
    with Peers(tmp_path) as peers:
        start = "start", manifest, "--port", "0", "--json"
        peers.launch("founder", PYTHON, "-c", PATIENT_FOUNDER, *start, environment=ONLINE)
        info = peers.wait_printed("founder")
        invite = info["invite"]
        subprocess.run([*CLI, "amend", info["run_dir"], "--set", "commits=16"], check=True)
        shutil.rmtree(corpus)
        learners = [peers.start(name, "join", invite, environment=machine(tmp_path / name)) for name in "ab"]
        assert [learner.wait() for learner in learners] == [0, 0]

        def has_lower_loss():
            losses = [loss for _, loss, _ in geo_diloco.fetch_status(invite)["heldout"]]
            return losses and losses[-1] < losses[0] - 0.1

        wait_until(has_lower_loss, "the final loss")
        export = [*CLI, "export", invite, "--to", tmp_path / "model"]
        subprocess.run(export, env=machine(tmp_path / "c"), check=True)

    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "model")
    prompt = tokenizer("Note 5: the tide at pier 5 turned 35 minutes late.\nNote 6:", return_tensors="pt")
    output = AutoModelForCausalLM.from_pretrained(tmp_path / "model").generate(**prompt, max_new_tokens=4)
    assert "tide" in tokenizer.decode(output[0, -4:])


def tiny_run(source, **data):
    return RunManifest(
        model=ModelSpec(config=TINY),
        data=DataSpec(source=str(source), sequence_length=16, **data),
        election=ElectionSpec(one_machine=True),
    )


@pytest.mark.slow
def test_a_mirror_serves_the_corpus_after_the_founder_is_gone(tmp_path):
    corpus = tmp_path / "input.txt"
    corpus.write_text("".join(f"served row {n:04}\n" for n in range(2000)))
    with geo_diloco.found(tiny_run(corpus, serve=True), run_dir=tmp_path / "founder") as founder:
        corpus.unlink()
        config = PeerConfig(run_dir=tmp_path / "standby", port=0, announce="127.0.0.1")
        with (
            Standby(geo_diloco.Invite.parse(founder.invite), config),
            geo_diloco.join(founder.invite, run_dir=tmp_path / "learner") as peer,
        ):
            model = peer.build_model()
            peer.learner(model, torch.optim.SGD(model.parameters()))
            wait_until(lambda: founder.status()["election"]["standbys"], "a standby that can take over")
            founder.close()
            shutil.rmtree(tmp_path / "founder")
            rows = [bytes(row.tolist()) for batch in islice(peer.data(), 10) for row in batch]
    assert len(set(rows)) > 40 and all(row.startswith(b"served row") for row in rows)


def test_a_joiner_does_not_train_on_its_home_folder(tmp_path, monkeypatch):
    for name in ("founder", "volunteer"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "notes.txt").write_text(f"notes of the {name}\n" * 500)
    monkeypatch.setenv("HOME", str(tmp_path / "founder"))
    with geo_diloco.found(tiny_run("~")) as founder:
        shutil.rmtree(tmp_path / "founder")
        monkeypatch.setenv("HOME", str(tmp_path / "volunteer"))
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
        with geo_diloco.join(founder.invite) as peer, pytest.raises(ConsentError, match="--data-dir"):
            peer.prepare()


def test_an_unreadable_corpus_leaves_no_run_behind(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "a.parquet").write_bytes(b"not parquet")
    with pytest.raises(DataError, match=r"a\.parquet"):
        geo_diloco.found(tiny_run(tmp_path / "a.parquet"))
    assert not list((tmp_path / "state" / "geo_diloco" / "runs").iterdir())
