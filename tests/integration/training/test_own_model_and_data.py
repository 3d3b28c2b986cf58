"""The guides to a model of one's own, and to data that stays on site, followed with real processes."""

import json
import re
import subprocess
from pathlib import Path
from textwrap import indent

import pytest
from typer.testing import CliRunner

from geo_diloco.cli.app import app
from geo_diloco.config import changed_manifest, load_manifest
from geo_diloco.config.manifest_toml import toml_from_manifest
from tests.support.chats import WORDS, numbered_chats, published_template, save_chat_model, write_chats
from tests.support.forks import PYTHON
from tests.support.peers import Peers
from tests.support.without_dht import without_dht as without_dht

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.paced]


def command(*arguments):
    return CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False).stdout


def edit(path, **sections):
    path.write_text(toml_from_manifest(changed_manifest(load_manifest(path), sections, source="test")))


def test_a_cnn_script_joins_with_five_changed_lines(tmp_path, monkeypatch, repository):
    guide = (repository / "docs/guides/training-scripts.md").read_text()
    diff, metrics = (re.findall(rf"```{kind}\n(.*?)```", guide, re.DOTALL)[0] for kind in ("diff", "python"))
    assert sum(line.startswith("+") for line in diff.splitlines()) <= 5
    script = "\n".join(line[1:] for line in diff.splitlines() if not line.startswith("-"))
    method = indent(metrics, "    ")
    (tmp_path / "train.py").write_text(script.replace("\n\ndef train", f"\n{method}\n\ndef train"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("GEO_DILOCO_PACE_MS", "20")
    with Peers(tmp_path) as peers:
        peers.start("init", "init", "run.toml", "--factory", "train:Net")
        assert peers.ended("init") == 0
        edit(tmp_path / "run.toml", stop={"tokens": 10_000})
        peers.start("founder", "start", "run.toml", "--port", 0, "--run-dir", "founder")
        peers.wait(lambda: "python YOUR_SCRIPT.py" in peers.log("founder"), "the way to join")
        invite = re.findall(r"GEO_DILOCO_INVITE=(\S+)", peers.log("founder"))[0]
        peers.start("plain", "join", invite)
        assert peers.ended("plain") == 2 and "run that script" in " ".join(peers.log("plain").split())
        monkeypatch.setenv("GEO_DILOCO_INVITE", invite)
        peers.start("script", module="train", code=tmp_path)
        assert peers.ended("script") == 0
        monkeypatch.delenv("GEO_DILOCO_INVITE")
        peers.wait(lambda: "final held-out loss" in peers.log("founder"), "the final evaluation")
        assert peers.stop("founder") == 0
        peers.start("export", "export", "Net", "--to", "my-model")
        assert peers.ended("export") == 0

    shown = float(re.findall(r"accuracy: (\S+)", command("status"))[0])
    card = (tmp_path / "my-model/README.md").read_text()
    code = re.findall(r"```python\n(.*?)```", card, re.DOTALL)[0].replace('"."', '"my-model"')
    code += "print(float(model.eval().heldout_metrics()['accuracy']))"
    accuracy = float(subprocess.run([PYTHON, "-c", code], check=True, capture_output=True).stdout)
    assert accuracy > 0.8 and accuracy == pytest.approx(shown, abs=1e-3) and "| accuracy |" in card


def test_three_sites_with_unlike_data_all_gain_and_share_no_row(tmp_path, monkeypatch):
    base = save_chat_model(tmp_path / "base", published_template("smollm2"))
    data, secrets = tmp_path / "data", {"code": "quux_secret", "prose": "Zanzibar harbour", "chats": "Pelican"}
    code = [f"def quux_secret_{n}(x):\n    return x * {n} + len(x[{n % 7}:])" for n in range(600)]
    prose = [f"Zanzibar harbour saw the {WORDS[n % 12]} and the {WORDS[n % 5]} on day {n}." for n in range(600)]
    write_chats(
        data / "chats/rows.jsonl", [[{"role": "system", "content": "Pelican"}, *each] for each in numbered_chats(600)]
    )
    for name, texts in (("code", code), ("prose", prose)):
        (data / name).mkdir()
        (data / name / "rows.jsonl").write_text("".join(json.dumps({"text": each}) + "\n" for each in texts))
    flags = ("--own-data", "--sequence-length", 256, "--learning-rate", 0.01, "--device", "cpu")
    command("init", tmp_path / "run.toml", "--model", base, *flags)
    stop = {"tokens": 8_000_000}  # on a busy host, a site measures only once in each sixteenth of the run
    changes = {"stop": stop, "inner": {"warmup_steps": 5}, "evaluation": {"every_seconds": 1}}
    edit(tmp_path / "run.toml", sync={"interval_steps": 8, "num_fragments": 2}, data={"batch_size": 2}, **changes)
    with Peers(tmp_path) as peers:
        invite = peers.found()
        for name in secrets:
            peers.learner(name, invite, "--data-dir", data / name)

        def have_gained():
            sites = [each for each in peers.status("founder").get("learners", ()) if each["rounds"] >= 20]
            return (
                len([each for each in sites if each["heldout"] and each["heldout"] < 0.8 * each["first_heldout"]]) == 3
            )

        peers.wait(have_gained, "a lower loss at every site")
        assert not [each for each in peers.status("founder")["standings"] if each["rejected"]]
        assert command("status", tmp_path / "founder").count("held-out") >= 3
        assert [peers.stop(name) for name in (*secrets, "founder")] == [0] * 4
    for name in (*secrets, "founder"):
        held = b"".join(path.read_bytes() for path in Path(tmp_path, name).rglob("*") if path.is_file())
        assert not [site for site, text in secrets.items() if site != name and text.encode() in held]
        assert name != "founder" or not list((tmp_path / name).glob("cache/**/*.*"))


def test_join_explains_that_an_image_model_cannot_read_the_runs_text(tmp_path):
    manifest = 'model = { factory = "tests.support.digits_cnn:digits_cnn" }\nsync = { num_fragments = 2 }'
    (tmp_path / "run.toml").write_text(manifest)
    with Peers(tmp_path) as peers:
        peers.learner("learner", peers.found())
        assert peers.ended("learner") != 0
        assert "error GD-" in peers.log("learner") and "Traceback" not in peers.log("learner")
