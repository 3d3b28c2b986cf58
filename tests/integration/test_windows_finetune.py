"""`finetune` under Wine, alone and as the owner of a group. `.ci/windows` sets it up."""

import json
import os
from contextlib import suppress
from pathlib import PureWindowsPath

import pytest

from geo_diloco.errors import DirectoryError, RunDirError
from geo_diloco.node import folder_status
from tests.support import console
from tests.support.chats import numbered_chats, published_template, save_chat_model, write_chats
from tests.support.forks import REPOSITORY
from tests.support.peers import Peers
from tests.support.ports import free_port
from tests.support.systems import CTRL_C_EVENT

WINDOWS_PYTHON = os.environ.get("TEST_WINDOWS_PYTHON")
DATA = "my чаты.jsonl"
OWN_PATH_MAX = 259 - len(rf"C:\Users\{'x' * 20}\AppData\Local\..0123456789abcdef.tmp")
"""What Windows' limit leaves for a path in the state folder, with the longest user name and the name of a draft."""

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not WINDOWS_PYTHON, reason="run .ci/windows"),
]


def on_drive(path):
    return str(PureWindowsPath("Z:", path))


class WindowsMachines(Peers):
    """Commands run on the owner's machine, unless they name another."""

    def begin(self, name, *arguments, machine="owner", **variables):
        variables["PYTHONPATH"] = str(REPOSITORY)
        variables["XDG_STATE_HOME"] = on_drive(self.root / machine)
        variables["TEST_CONSOLE"] = on_drive(self.root / f"{name}.console")
        command = WINDOWS_PYTHON, "-m", console.__name__, *arguments
        self.launch(name, *command, environment=os.environ | variables, cwd=self.root)

    def expect_end(self, name, status=0):
        assert self.ended(name) == status
        assert "Traceback" not in self.log(name)
        return self.log(name)

    def command(self, name, *arguments, **variables):
        self.begin(name, name, *arguments, **variables)
        return self.expect_end(name)

    def ask(self, *arguments):
        output = self.command(*arguments, "--json")
        return json.JSONDecoder().raw_decode(output, output.index("{"))[0]

    def press_ctrl_c(self, name):
        console.send_console_event(self.root / f"{name}.console", CTRL_C_EVENT)

    def wait_said(self, name, text):
        self.wait(lambda: text in self.log(name), f"{name} to say {text!r}")

    def wait_commit(self):
        """Return the status of the owner's only run."""

        def check():
            for key in self.root.glob("owner/geo_diloco/runs/*/key.pem"):
                with suppress(DirectoryError, RunDirError):
                    status = folder_status(key.parent)
                    return status["commits"] and status

        return self.wait(check, "a commit")

    def check_path_lengths(self, machine):
        state = self.root / machine
        paths = [str(each.relative_to(state)) for each in state.rglob("[!.]*")]
        assert len(max(paths, key=len)) <= OWN_PATH_MAX

    def exported(self):
        return json.loads((self.root / "model/geo_diloco.json").read_text())


@pytest.fixture
def machines(tmp_path):
    save_chat_model(tmp_path / "base", published_template("smollm2"))
    write_chats(tmp_path / DATA, numbered_chats(300))
    with WindowsMachines(tmp_path) as made:
        yield made


def test_alone_it_resumes_after_ctrl_c_and_its_model_answers(machines, tmp_path):
    (tmp_path / "model").mkdir()
    finetune = "finetune", on_drive(tmp_path / "base"), on_drive(tmp_path / DATA), "--to", "model"
    machines.begin("first", *finetune, GEO_DILOCO_PACE_MS="1000")
    run = machines.wait_commit()["run"]
    machines.check_path_lengths("owner")
    machines.press_ctrl_c("first")
    assert "run the same command to resume" in machines.expect_end("first", 130)

    assert "resuming" in machines.command(*finetune)
    assert machines.exported()["run"] == run
    assert machines.exported()["final"]
    assert not list(tmp_path.glob("owner/geo_diloco/runs/*/peer-*"))

    write_chats(tmp_path / "test.jsonl", numbered_chats(4, first=300))
    assert machines.ask("evaluate", "model", "test.jsonl", "--max-tokens", 4, "--predictions", "out.csv")["rows"] == 4
    (tmp_path / "questions").write_text("Привет\n", "utf-8")
    assert "base:" in machines.command("chat", run, "--compare", "--max-tokens", 4, TEST_INPUT="questions")
    machines.command("remove", run, "--yes")
    assert not list(tmp_path.glob("owner/geo_diloco/runs/founder-*"))


def test_in_a_group_it_hands_over_through_a_relay_and_extends_at_its_own_port(machines, tmp_path):
    relay = "bootstrap", "--relay", "--port", 0, "--http-port", free_port(), "--state-dir", tmp_path / "relay"
    machines.start("relay", *relay, "--json")
    invite = machines.ask("group", "create", "lab", "--relay", machines.wait_printed("relay")["relay"])["invite"]
    machines.begin("ada", "join", invite, "--name", "ada", "--pace", 300, "--port", 0, machine="ada")
    machines.wait_said("ada", "is waiting for runs")
    machines.command("group", "trust", "lab", "ada")
    finetune = "finetune", "base", DATA, "--group", "lab", "--epochs", 100, "--to", "model"
    assert "ada goes on with the run" in machines.command(*finetune, "--detach")
    run = machines.wait_commit()["run"]
    assert not machines.ask("status")["is_founder"]
    machines.check_path_lengths("ada")
    machines.command("finish", run, "--wait")
    machines.command(*finetune)
    assert machines.exported()["final"]
    machines.wait(lambda: not list(tmp_path.glob("ada/*/memberships/*/group-run-*")), "ada to delete the run")
    machines.press_ctrl_c("ada")
    machines.expect_end("ada")

    invite = machines.ask("group", "create", "lab", "--announce", "127.0.0.1", "--port", free_port(2))["invite"]
    on_linux = os.environ | {"XDG_STATE_HOME": str(tmp_path / "bob")}
    machines.start("bob", "join", invite, "--name", "bob", environment=on_linux, forks_children=True)
    commits = machines.ask("status")["commits"]
    assert "The run is finished" in machines.command("extend", "--set", f"commits={commits + 4}")
    assert machines.ask("status")["commits"] >= commits + 4
