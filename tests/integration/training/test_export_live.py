"""A pretrained run is exported by invite and from folders, while it is live and after its end."""

from __future__ import annotations

import shutil
import socket
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import geo_diloco
from geo_diloco.config import manifest_from_toml
from geo_diloco.errors import DirectoryError
from geo_diloco.node import export, replay
from geo_diloco.node.services import snapshots
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.tools.admin import download
from tests.support.model_folders import checked_export, save_folder, tiny_tokenizer
from tests.support.waiting import LIMIT_S

pytestmark = [pytest.mark.integration, pytest.mark.paced]

MANIFEST = """
model.pretrained = '{model}'
data = {{ source = '{corpus}', serve = true, sequence_length = 16, batch_size = 2 }}
sync = {{ interval_steps = 4, num_fragments = 2, overlap_steps = 1 }}
stop.commits = 30
evaluation = {{ every_seconds = 0, sequences = 2 }}
"""


@pytest.mark.slow
def test_export_during_and_after_a_pretrained_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "input.txt").write_text("".join(f"the tide turned {n} minutes late\n" for n in range(3000)))
    manifest = manifest_from_toml(MANIFEST.format(model=save_folder(tmp_path / "model"), corpus=tmp_path / "input.txt"))
    out = tmp_path / "out"

    def export_elsewhere(invite: str | Invite, name: str, *contacts: str) -> Path:
        with monkeypatch.context() as patch:
            patch.setenv("XDG_STATE_HOME", str(tmp_path / "stranger"))
            return export(invite, out / name, contacts=contacts)

    with socket.socket() as closed, geo_diloco.found(manifest, port=0) as founder:
        closed.bind(("127.0.0.1", 0))
        invite, home = Invite.parse(founder.invite), founder.run_dir
        dead_end = f"/ip4/127.0.0.1/tcp/{closed.getsockname()[1]}/p2p/{invite.bootstraps[0].rpartition('/')[2]}"
        without_dht = replace(invite, contacts=(), bootstraps=(dead_end,))
        (tmp_path / "model").rename(tmp_path / "hidden")
        with geo_diloco.join(founder.invite, run_dir=tmp_path / "learner", pace_ms=10, elector=False) as peer:
            model = peer.build_model()
            optimizer = torch.optim.AdamW(model.parameters())
            learner = peer.learner(model, optimizer)
            for batch in peer.data():
                model(input_ids=batch, labels=batch).loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                if learner.step(batch.numel()):
                    break
                if not out.exists() and peer.status()["commits"] >= 2:
                    monkeypatch.setattr(snapshots, "AGE_S_MAX", -1e9)
                    export_elsewhere(founder.invite, "live")
                    export(home, out / "founder")
                    export(tmp_path / "learner", out / "learner")
                    assert len(founder.status()["learners"]) == 1
                    monkeypatch.setattr(snapshots, "AGE_S_MAX", 1e9)  # the final export must add updates to a snapshot
        assert founder.wait_finished(LIMIT_S)
        last = founder.status()["commits"]
        export_elsewhere(without_dht, "final", founder.info.http.removeprefix("http://"))
        monkeypatch.setattr(download, "SEARCH_S", 0.5)
        with pytest.raises(DirectoryError, match=r"nobody serves .*--contact"):
            export_elsewhere(without_dht, "none")

    for name in ("live", "founder", "learner"):
        commit, final = checked_export(out / name, home)
        assert 0 < commit < last and not final
    assert checked_export(out / "final", home) == (last, True)
    assert checked_export(export(founder.invite, out / "over"), home) == (last, True)
    assert not [*tmp_path.glob("stranger/**/*"), *tmp_path.rglob(".export-*"), *out.glob("none")]
    assert AutoTokenizer.from_pretrained(out / "live").encode("the tide") == tiny_tokenizer().encode("the tide")
    small = AutoModelForCausalLM.from_pretrained(export(tmp_path / "learner", out / "small", dtype="bfloat16"))
    assert small.dtype == torch.bfloat16
    assert small.generation_config.eos_token_id == [2, 7, tiny_tokenizer().eos_token_id]  # the base's, and the run's

    assert replay(home / "tape.jsonl").divergence is None
    (tmp_path / "hidden").rename(tmp_path / "model")
    shutil.rmtree(home / "state")
    assert replay(home / "tape.jsonl").updates_checked == last
