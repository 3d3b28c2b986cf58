"""What `finetune` and `group` check before any work, and what they show."""

import io
import shlex
import sys

import pytest
from rich.console import Console

from geo_diloco.cli import app as cli
from geo_diloco.cli.finetune.command import FinetuneCommand
from geo_diloco.cli.finetune.view import screen
from geo_diloco.cli.init import private_planner
from geo_diloco.cli.init_data import EXAMPLE_CHATS, source_path
from geo_diloco.runtime.wire.group import GroupInvite
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.status import LearnerInfo, RunStatus, ScheduleInfo
from geo_diloco.tools.finetune.pending import PendingRun
from geo_diloco.tools.finetune.progress import MachineProgress, training_progress
from tests.journeys import models
from tests.journeys.choices import TABLE

GROUP = GroupInvite(group="a" * 64, name="lab", secret="s", contacts=("127.0.0.1:1",)).to_string()
RUN = Invite(run="a" * 40, bootstraps=(), contacts=("127.0.0.1:1",)).to_string()


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "rows.jsonl").write_text("{}")


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("finetune m missing.jsonl", "GD-104: missing.jsonl: no such file"),
        ("finetune m rows.jsonl --test-data missing.jsonl", "GD-104: missing.jsonl: no such file"),
        ("finetune m rows.jsonl --to .", "GD-103: --to .: already there"),
        ("finetune m rows.jsonl --to rows.jsonl/model", "rows.jsonl is no folder that you can write to"),
        ("finetune m rows.jsonl --group lab", "GD-103: this machine owns no group"),
        ("finetune m rows.jsonl --epochs 0", "GD-103: --epochs 0"),
        ("group create lab", "GD-103: members need a way to reach this machine"),
        ("group create ../lab --announce 127.0.0.1", "can't name a group"),
        ("group create lab --announce 127.0.0.1:5", "give only a host"),
        ("group create lab --relay nonsense", "not a relay's address"),
        ("group members", "owns no group"),
        ("group leave", "is in no group"),
        ("relay http://x", "is no host name"),
        (f"join {GROUP} --data-dir .", "--data-dir needs the invite of a single run"),
        (f"join {GROUP} --no-train", "--no-train needs the invite of a single run"),
        (f"join {GROUP} --name '\x1b[2J'", "printable characters"),
        (f"join {RUN} --at-login", "--at-login needs the invite of a group"),
        (f"status {GROUP}", "GD-102: invite: it is a group's"),
    ],
    ids=lambda text: text[:24],
)
def test_bad_input_gets_one_error(command, expected, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["geo-diloco", *shlex.split(command)])
    with pytest.raises(SystemExit, match="2"):
        cli.main()
    (line,) = capsys.readouterr().err.splitlines()
    assert expected in line


def test_a_new_port_alone_is_not_ignored(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", shlex.split("geo-diloco group create lab --announce 127.0.0.1"))
    with pytest.raises(SystemExit, match="0"):
        cli.main()
    monkeypatch.setattr(sys, "argv", shlex.split("geo-diloco group create lab --port 4000"))
    with pytest.raises(SystemExit, match="2"):
        cli.main()
    assert "GD-103: members need a way to reach this machine" in capsys.readouterr().err


def test_advice_is_a_finetune_command():
    command = FinetuneCommand({"model": "m", "data": ["a b.csv"], "lora": False}, ["--group", "lab"])
    changed = command.changed({"force": True, "prompt": "{q}", "keep_rows": ["x=1"]})
    assert str(changed) == "geo-diloco finetune m 'a b.csv' --no-lora --keep-rows x=1 --prompt '{q}' --group lab"


@pytest.mark.parametrize("flags", [{}, {"learning_rate": 0.001, "epochs": 2}, {"lora": False}])
def test_one_machine_trains_without_an_outer_optimizer_and_only_defaults_adapt(flags):
    chosen = {"model": str(models.model_folder(TABLE["model"][0])), "data": ["example"], "lora": True} | flags
    manifest = private_planner(FinetuneCommand(chosen, []))(False)[1]
    rules = manifest.rules()
    assert (rules.outer.eta, rules.outer.mu) == (1, 0)
    assert rules.keeps_quality
    assert (rules.adaptive.learning_rate is None) == ("learning_rate" in flags)
    assert (rules.adaptive.tokens is None) == ("epochs" in flags)
    assert manifest.admission == "token"


def test_the_example_is_in_the_package_and_yields_to_a_users_file(tmp_path):
    assert source_path("example") == str(EXAMPLE_CHATS)
    assert EXAMPLE_CHATS.stat().st_size
    (tmp_path / "example").mkdir()
    assert source_path("example") == "example"


def test_only_the_same_command_on_the_same_rows_resumes(tmp_path):
    def pending(**options):
        return PendingRun(options, ["*.jsonl"])

    (tmp_path / "manifest.json").touch()
    pending().begin(tmp_path)
    (tmp_path / "rows.jsonl").write_text("{}")
    assert pending().folder() == tmp_path
    assert pending(epochs=2).folder() is None
    (tmp_path / "rows.jsonl").write_text("[]")
    assert pending().folder() is None


def test_the_view_counts_unmerged_work_and_keeps_names_as_text():
    learner = LearnerInfo(connected=True, tokens=400, tokens_merged=100, tokens_per_s=10.0, loss=1.5)
    status = RunStatus(learners=[learner], tokens_total=100, schedule=ScheduleInfo(stop_tokens=1000))
    machine = MachineProgress(name="[red]ada\x1b[2J", state="skipped", detail="too small")
    console = Console(file=io.StringIO(), width=100)
    console.print(screen(training_progress(status, [machine])))
    text = console.file.getvalue()
    assert "40%, loss 1.500, 60 s left" in text
    assert "[red]ada?[2J" in text
    assert "skipped: too small" in text
