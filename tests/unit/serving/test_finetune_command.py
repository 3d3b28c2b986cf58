"""What `finetune` and `group` check before any work, and what they show."""

import io
import shlex
import sys
from contextlib import contextmanager
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest
from rich.console import Console

from geo_diloco.cli import app as cli
from geo_diloco.cli.finetune import finetune_command
from geo_diloco.cli.run_view import RunView, screen
from geo_diloco.cli.wrapping import wrapped_line
from geo_diloco.config import manifest_template
from geo_diloco.groups.folder import GroupAddress, GroupFolder
from geo_diloco.planning.data_keys import EXAMPLE_CHATS, source_path
from geo_diloco.planning.plan import plan_run
from geo_diloco.planning.request import RunRequest
from geo_diloco.runtime.wire.group import GroupInvite
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.status import ChangeInfo, LearnerInfo, RunStatus, ScheduleInfo
from geo_diloco.serving.pending import PendingRun
from geo_diloco.serving.progress import Countdown, MachineProgress, RunProgress, training_progress
from tests.journeys import models
from tests.journeys.choices import TABLE

GROUP = GroupInvite(group="a" * 64, name="lab", secret="s", contacts=("127.0.0.1:1",)).to_string()
RUN = Invite(run="a" * 40, bootstraps=(), contacts=("127.0.0.1:1",)).to_string()


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr("geo_diloco.cli.group_run.raise_on_signals", lambda: None)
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
        ("finetune m rows.jsonl --lora-rank 0", "GD-103: --lora-rank 0: give a number from 1 to 1,024"),
        ("finetune m rows.jsonl --lora-rank 8 --no-lora", "GD-103: --lora-rank sizes adapters"),
        ("finetune m rows.jsonl --detach", "GD-103: --detach hands the run over to a member"),
        ("start rows.jsonl --group lab --port 5", "--port: members find a group's run at the group's address"),
        ("group trust lab ada", "owns no group"),
        (f"join {GROUP} --parallel ddp", "--parallel ddp needs ranks"),
        ("group create lab", "GD-103: members need a way to reach this machine"),
        ("group create ../lab --announce 127.0.0.1", "can't name a group"),
        ("group create lab --announce 127.0.0.1:5", "give only a host"),
        ("group create lab --relay nonsense", "not a relay's address"),
        ("group members", "owns no group"),
        ("group leave", "is in no group"),
        ("relay http://x", "is no host name"),
        (f"join {GROUP} --no-train", "--no-train needs the invite of a single run"),
        (f"join {GROUP} --name '\x1b[2J'", "printable characters"),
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


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("finetune m rows.jsonl --group lab --detach", "name one with `geo-diloco group trust lab MEMBER`"),
        ("start own.toml --group lab", "runs no code but geo-diloco's; start it without --group"),
    ],
)
def test_a_run_that_a_group_cannot_serve_is_refused_before_it_is_founded(command, expected, monkeypatch, capsys):
    GroupFolder("lab").set_address(GroupAddress(host="127.0.0.1", port=1, contacts=("127.0.0.1:1",)))
    Path("own.toml").write_text(manifest_template().replace('source = "stdlib"', 'own = "script"'))
    monkeypatch.setattr(sys, "argv", ["geo-diloco", *shlex.split(command)])
    with pytest.raises(SystemExit, match="2"):
        cli.main()
    assert expected in capsys.readouterr().err
    assert not list(Path("state").glob("*/runs/*"))


def test_advice_is_a_finetune_command():
    changed = RunRequest(model="m", data=["a b.csv"]).changed({"prompt": "{q}", "keep_rows": ["x=1"]})
    command = finetune_command(changed, ["--group", "lab"])
    assert command == "geo-diloco finetune m 'a b.csv' --no-lora --keep-rows x=1 --prompt '{q}' --group lab"


@pytest.mark.parametrize("flags", [{}, {"learning_rate": 0.001, "epochs": 2}, {"lora": False}])
def test_one_machine_trains_without_an_outer_optimizer_and_only_defaults_adapt(flags):
    chosen = {"model": str(models.model_folder(TABLE["model"][0])), "data": ["example"], "lora": True} | flags
    manifest = plan_run(RunRequest(**chosen)).as_written()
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


def test_other_options_name_the_stopped_run_and_gguf_resumes_it(tmp_path, monkeypatch, capsys):
    @contextmanager
    def serving(run):
        run.serve = lambda *_: run.pending.begin(tmp_path)
        yield

    def output_of(flags):
        monkeypatch.setattr(sys, "argv", shlex.split(f"geo-diloco finetune m rows.jsonl {flags}"))
        with pytest.raises(SystemExit, match="0"):
            cli.main()
        return "".join(capsys.readouterr())

    (tmp_path / "manifest.json").touch()
    monkeypatch.setattr("geo_diloco.cli.finetune.serving", serving)
    for name in ("_plan", "converter_for"):
        monkeypatch.setattr(f"geo_diloco.cli.finetune.{name}", lambda *_, **options: None)
    assert "unfinished" not in output_of("--epochs 2")
    assert "\n  geo-diloco finetune m rows.jsonl --epochs 2.0\n" in output_of("--epochs 4")
    assert "resuming" in output_of("--epochs 2.0 --gguf f16")
    (tmp_path / "rows.jsonl").write_text("[]")
    assert "unfinished" not in output_of("--epochs 6")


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


@pytest.mark.parametrize(("tokens", "cooldown", "is_advised"), [(100, 0, True), (990, 0, False), (100, 50, False)])
def test_a_run_that_is_ending_gets_no_advice_to_train_longer(tokens, cooldown, is_advised):
    status = RunStatus.model_validate(
        {
            "learners": [{"connected": True, "step": 1000}] * 2,
            "tokens_total": tokens,
            "epoch": 1.0,
            "plan": {"token_factor": 1.22},
            "schedule": {"stop_tokens": 1000},
            "rules": {"cooldown_from": {"value": cooldown, "amended_at": 7}},
        }
    )
    machines = [MachineProgress(name=name, state="training", tokens_per_s=5.0) for name in "ab"]
    assert (training_progress(status, machines).forecast is not None) == is_advised


def test_the_time_left_falls_smoothly_although_its_estimate_doubles_between_reports():
    countdown = Countdown()
    shown = [countdown.update((600 - now) * (0.7 + now % 15 / 21), now) for now in range(540)]
    assert shown[60:] == pytest.approx(range(540, 60, -1), rel=0.15)
    assert max(later / earlier for earlier, later in pairwise(shown[60:])) < 1.02


def test_a_log_gets_the_same_progress_once(monkeypatch, capsys):
    monkeypatch.setattr("geo_diloco.cli.run_view.LINE_EVERY_S", 0)
    view = RunView()
    for share, left_s in ((0.1, 50), (0.1, 70), (0.08, 70), (0.2, 40)):
        view.show(RunProgress(phase="training", share=share, left_s=left_s))
    assert capsys.readouterr().err.splitlines() == ["training, 10%, 50 s left", "training, 20%, 40 s left"]


def test_a_run_without_an_end_gets_timed_lines_with_its_tokens_and_new_changes(monkeypatch, capsys):
    monkeypatch.setattr("geo_diloco.cli.run_view.LINE_EVERY_S", 0)
    monkeypatch.setattr("time.strftime", lambda _: "NOW")
    learners = [LearnerInfo(connected=True, tokens_per_s=4500.0, loss=1.5)]
    learners.append(LearnerInfo(connected=True, doing_code="silent", tokens_per_s=9.0, loss=9.0))
    earlier = ChangeInfo(seq=3, kind="amendment", settings="quorum=1")
    later = [ChangeInfo(seq=8, tokens=10**9, kind="rollback"), ChangeInfo(seq=9, tokens=10**9, settings="eta=0.5")]
    view = RunView(counts_tokens=True)
    for tokens, changes in ((10**9, [earlier]), (2 * 10**9, [earlier, *later]), (2 * 10**9, [earlier, *later])):
        status = RunStatus(learners=learners, tokens_total=tokens, schedule=ScheduleInfo(), changes=changes)
        view.show(replace(training_progress(status, []), problem=None))
    assert capsys.readouterr().err.splitlines() == [
        "NOW training, loss 1.500, 1B tokens, 4,500 tokens/s",
        "NOW the model was rolled back at 1B tokens",
        "NOW amended at 1B tokens: eta=0.5",
        "NOW training, loss 1.500, 2B tokens, 4,500 tokens/s",
    ]


def test_lines_break_between_words_and_never_in_a_command():
    line = "  after:  found little harm: `geo-diloco export run --to a`"
    expected = ["  after:  found little", "          harm:", "          `geo-diloco export run --to a`"]
    assert wrapped_line(line, 24).splitlines() == expected
