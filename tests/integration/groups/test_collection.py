"""A member deletes a model or a kept snapshot only once the owner has its copy."""

import json
import math
import re
import shlex

import pytest
import torch
from safetensors.torch import load_file
from typer.testing import CliRunner

from geo_diloco.cli.app import app
from geo_diloco.node.handlers import archive
from geo_diloco.runtime.storage.archive import SnapshotArchive
from tests.fixtures.groups import FINETUNE, SETTINGS, STANDBY, STANDBY_FLAGS, allow, founder_folder
from tests.support.script_runs import command
from tests.support.stored_group import TRUSTED, WAITING, StoredGroup

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("fixture-ports")]
RECORD = "owner/geo_diloco/groups/lab/group.json"


def be_owner(group, monkeypatch):
    """Make this process the owner's machine."""
    monkeypatch.chdir(group.root)
    for name, value in (SETTINGS | {"XDG_STATE_HOME": str(group.root / "owner")}).items():
        monkeypatch.setenv(name, value)


def marks_in(folder):
    return {mark for each in SnapshotArchive(folder / "snapshots").records() for mark in each.marks}


def remedy_in(output, name):
    return shlex.split(re.search(rf"`geo-diloco ({name} [^`]*)`", " ".join(output.split()))[1])


def test_a_run_stays_awaited_until_the_owner_has_every_kept_snapshot(tmp_path, monkeypatch):
    flags = "--epochs", "1"
    with StoredGroup(tmp_path, TRUSTED) as group:
        be_owner(group, monkeypatch)
        allow(group.root, 0)
        group.start_member(is_held=True)
        group.finetune(*flags, "--detach")
        founder = founder_folder(group.root)
        command("amend", founder, "--set", "keep_every=4000", "--set", "interval_steps=4")
        (standby,) = group.root.glob(STANDBY)
        allow(group.root, 9000)
        group.wait(lambda: marks_in(standby), "a kept snapshot from the middle of the run")
        allow(group.root, math.inf)
        marks = marks_in(group.wait_model())
        assert len(marks) >= 2

        with monkeypatch.context() as full_disk:
            full_disk.setattr(archive, "KEPT_MAX", 1)
            output = CliRunner().invoke(app, [*FINETUNE, *flags], catch_exceptions=False).output
        assert (group.root / "model/model.safetensors").exists()
        assert len(marks_in(founder)) < len(marks)
        assert group.read(RECORD)["awaited"] == [founder.name]
        again = remedy_in(output, "start")

        assert group.stop("member") == 0
        group.begin("owner", *again)
        group.wait(lambda: "waiting for the kept snapshots" in group.log("owner"), "the owner to wait")
        assert group.read(RECORD)["awaited"] == [founder.name]

        group.start_member()
        assert group.ended("owner") == 0
        assert marks_in(founder) >= marks
        assert not group.read(RECORD)["awaited"]
        group.wait(lambda: not group.run_folders(), "the member to delete the collected run")


def recreate(group):
    """Follow the advice for a damaged record, and return the new invite."""
    port = group.read(RECORD)["address"]["port"]
    (group.root / RECORD).write_text("{")
    assert "create the group again" in " ".join(group.owners_command("group", "members", status=2).split())
    (group.root / RECORD).unlink()
    return json.loads(command("group", "create", "lab", "--announce", "127.0.0.1", "--port", port, "--json"))["invite"]


def check_is_collected(group, invite):
    group.begin("member", "join", invite, "--name", "member", *STANDBY_FLAGS)
    group.wait(lambda: json.loads(command("group", "members", "--json")), "the member's check-in")
    command("group", "trust", "lab", "member")
    group.finetune()
    expected = load_file(group.root / "expected.safetensors")
    torch.testing.assert_close(load_file(group.root / "model/model.safetensors"), expected)
    group.wait(lambda: not group.run_folders(), "the member to delete the collected model")


def test_a_member_that_a_recreated_group_refuses_keeps_its_model(tmp_path, monkeypatch):
    with StoredGroup(tmp_path, WAITING) as group:
        be_owner(group, monkeypatch)
        invite = recreate(group)
        group.may_fail = {"member"}
        group.start_member()
        group.wait(lambda: command("group", "members") and group.processes["member"].poll(), "the refusal")
        assert group.ended("member") == 4
        group.may_fail = set()

        *export, folder = remedy_in(group.log("member"), "export")
        command(*export, folder)
        expected = load_file(group.root / "expected.safetensors")
        torch.testing.assert_close(load_file(group.root / folder / "model.safetensors"), expected)
        check_is_collected(group, invite)
