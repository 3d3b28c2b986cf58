"""What a member does with its learner and its folder. tests/integration/groups has real learners."""

import os
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from geo_diloco.config import default_root
from geo_diloco.errors import (
    ConfigError,
    ConsentError,
    DataError,
    DiskShortageError,
    GeoDilocoError,
    InviteError,
    RefusedError,
    ResourceError,
)
from geo_diloco.groups import member as member_module
from geo_diloco.groups import membership as membership_module
from geo_diloco.groups.consent import check_is_built_in
from geo_diloco.groups.membership import MemberFolder
from geo_diloco.manifest import (
    WIRE_VERSION,
    Asset,
    ChatSpec,
    DataSpec,
    LoraSpec,
    ModelSpec,
    RunManifest,
    ScriptSpec,
    SourceSpec,
)
from geo_diloco.node.folder.bases import BASES_FOLDER, keep_bases, kept_base
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.runtime.wire.group import GroupStage, MemberState
from geo_diloco.serving import program
from tests.support.scripted_member import INVITE, Bench


@pytest.fixture
def bench(tmp_path, monkeypatch):
    return Bench(tmp_path, monkeypatch, max_memory="4GB")


def test_one_learner_is_started_early_and_waits_for_the_others(bench):
    assert bench.tell(GroupStage.PREPARING, run=0) == MemberState.IDLE
    assert bench.tell(GroupStage.GATHERING) == MemberState.READY
    assert bench.tell(GroupStage.TRAINING) == MemberState.TRAINING
    assert bench.end(is_finished=True) == MemberState.IDLE
    assert [each.config.max_memory for each in bench.learners] == [4 * 10**9]
    assert not bench.runs()


def test_a_learner_that_dies_before_its_run_is_replaced_once_that_opens(bench):
    bench.tell(GroupStage.PREPARING, run=0)
    assert bench.end(failure=GeoDilocoError("killed")) == MemberState.IDLE
    assert len(bench.learners) == 1
    assert bench.tell(GroupStage.TRAINING) == MemberState.TRAINING


def test_a_stopped_run_is_kept_until_another_begins(bench):
    bench.tell(GroupStage.TRAINING)
    assert bench.tell(GroupStage.CLOSED, run=0) == MemberState.IDLE
    assert bench.runs() == ["1"]
    assert bench.tell(GroupStage.TRAINING) == MemberState.TRAINING
    assert bench.tell(GroupStage.TRAINING, run=2) == MemberState.TRAINING
    assert bench.runs() == ["2"]


def test_an_absent_owner_frees_the_memory_and_later_the_disk(bench, monkeypatch):
    bench.tell(GroupStage.TRAINING)
    monkeypatch.setattr(member_module, "ABSENT_S", -1)
    monkeypatch.setattr(member_module, "DISK_EVERY_S", 0)
    assert bench.act() == MemberState.IDLE
    assert bench.runs() == ["1"]
    monkeypatch.setattr(membership_module, "ABANDONED_S", -1)
    bench.act()
    assert not bench.runs()


@pytest.mark.parametrize("failure", [ConfigError("too big"), ConsentError("too big"), RefusedError("too big")])
def test_a_run_that_cannot_work_is_skipped_and_the_next_is_not(bench, failure):
    bench.tell(GroupStage.TRAINING)
    assert bench.end(failure=failure) == MemberState.SKIPPED
    assert len(bench.learners) == 1
    assert failure.code in bench.member.report()["detail"] and "too big" in bench.said[-1]
    assert not bench.runs()
    assert bench.tell(GroupStage.TRAINING, run=2) == MemberState.TRAINING


@pytest.mark.parametrize(
    ("kind", "hint"),
    [
        (DataError, "its data"),
        (ResourceError, "--max-memory"),
        (DiskShortageError, "--max-disk"),
        (RefusedError, "another release"),
        (InviteError, "its learner failed"),
    ],
)
def test_the_owner_learns_the_kind_of_a_failure_and_not_its_message(bench, kind, hint):
    bench.tell(GroupStage.TRAINING)
    assert bench.end(failure=kind("a private line")) == MemberState.SKIPPED
    told = bench.member.report()["detail"]
    assert "private" not in told
    assert hint in told
    assert "a private line" in bench.said[-1]


def test_a_member_says_why_it_stopped_and_repeats_no_line(bench, monkeypatch):
    bench.tell(GroupStage.TRAINING, title="small")
    bench.member.tell("the relay does not answer", topic="link")
    bench.act()
    assert bench.said[-1] == "the relay does not answer"
    monkeypatch.setattr(member_module, "ABSENT_S", -1)
    bench.act()
    assert "check this machine's connection" in bench.said[-1]


def test_a_member_returns_to_a_run_that_is_extended(bench):
    bench.tell(GroupStage.TRAINING)
    bench.end(is_finished=True)
    assert bench.tell(GroupStage.TRAINING) == MemberState.IDLE
    bench.tell(GroupStage.FINISHED)
    assert bench.tell(GroupStage.TRAINING) == MemberState.TRAINING


def test_a_run_of_a_newer_release_is_skipped(bench):
    assert bench.tell(GroupStage.TRAINING, needs_format=WIRE_VERSION + 1) == MemberState.SKIPPED
    assert "newer release" in bench.member.report()["detail"]
    assert not bench.learners


def test_outside_its_hours_a_member_starts_no_learner(tmp_path, monkeypatch):
    hour = time.localtime().tm_hour
    bench = Bench(tmp_path, monkeypatch, hours=f"{(hour + 3) % 24}:00-{(hour + 4) % 24}:00")
    assert bench.tell(GroupStage.TRAINING) == MemberState.RESTING
    assert not bench.learners


def test_a_pause_ends_the_learner_and_keeps_its_checkpoint(bench):
    bench.tell(GroupStage.TRAINING)
    bench.member.is_paused = True
    assert bench.act() == MemberState.RESTING
    assert bench.runs() == ["1"] and not bench.member.is_busy
    bench.member.is_paused = False
    assert bench.act() == MemberState.TRAINING


@pytest.mark.parametrize(
    "changes", [{"script": ScriptSpec()}, {"model": ModelSpec(factory="os:system")}, {"data": DataSpec(own="files")}]
)
def test_a_run_that_needs_code_or_the_members_files_is_refused(changes):
    check_is_built_in(RunManifest())
    with pytest.raises(ConfigError, match="a member"):
        check_is_built_in(replace(RunManifest(), **changes))


@pytest.mark.parametrize(
    "changes",
    [
        {"data": DataSpec(source="~/note")},
        {"data": DataSpec(source="file://" + "/note")},
        {"data": DataSpec(mix=(SourceSpec(source="/rows", serve=True), SourceSpec(source="~/note")))},
        {"data": DataSpec(tokenizer="~/folder")},
        {"model": ModelSpec(config={"vision_config": {"backbone": "some/folder"}})},
    ],
)
def test_a_run_that_names_a_path_without_serving_it_is_refused(changes):
    with pytest.raises(ConsentError, match="a member"):
        check_is_built_in(replace(RunManifest(), **changes))


def test_a_run_that_serves_the_owners_files_is_accepted():
    mix = (SourceSpec(source="/rows", serve=True), SourceSpec(source="hf://datasets/some/rows"))
    manifest = RunManifest(
        model=ModelSpec(pretrained="/base", config={"model_type": "llama"}, lora=LoraSpec(adapter="/adapter")),
        data=DataSpec(mix=mix, tokenizer="/base", chat=ChatSpec(template="/chat.jinja")),
        assets=(Asset(name="tokenizer/tokenizer.json", digest="0" * 64, size=1),),
    )
    check_is_built_in(manifest)


@pytest.mark.parametrize("text", ["env:HOME", __file__])
def test_an_announcement_cannot_name_a_file_or_a_variable(text):
    with pytest.raises(InviteError, match="does not begin with"):
        program._parsed(text)


def test_the_bases_that_were_used_last_stay_within_the_limit(tmp_path):
    membership = MemberFolder(INVITE, tmp_path)
    assets = [Asset(name=f"base/{name}", digest=name * 64, size=100) for name in "abc"]
    folder = RunDir(membership.run_folder("1" * 40))
    (folder.assets / "base").mkdir(parents=True)
    for age, asset in enumerate(assets):
        (folder.assets / asset.name).write_bytes(bytes(100))
        keep_bases(folder, [asset])
        os.utime(kept_base(folder, asset), (age, age))
    membership.remove_runs()

    def kept(limit, bases):
        membership.limit_disk(limit, bases)
        return sorted(each.name[0] for each in (tmp_path / BASES_FOLDER).iterdir())

    assert kept(300, {"d" * 64: 400}) == ["a", "b", "c"]  # that run will be skipped
    assert kept(250, {"a" * 64: 100}) == ["a", "c"]
    assert kept(250, {"d" * 64: 100}) == ["c"]


@pytest.mark.parametrize(
    ("settings", "free_gb", "limit"), [({}, 500, 50e9), ({}, 40, 20e9), ({"max_disk": "90GB"}, 500, None)]
)
def test_a_download_has_a_default_limit(tmp_path, monkeypatch, settings, free_gb, limit):
    monkeypatch.setattr("shutil.disk_usage", lambda path: SimpleNamespace(free=free_gb * 10**9))
    bench = Bench(tmp_path, monkeypatch, **settings)
    bench.tell(GroupStage.GATHERING)
    assert bench.learners[-1].order.download_limit == limit


def test_leaving_deletes_only_the_members_files(tmp_path):
    membership = MemberFolder(INVITE, tmp_path)
    membership.enter()
    (tmp_path / "run").mkdir()
    with pytest.raises(ConfigError, match="member of lab"):
        MemberFolder(replace(INVITE, group="b" * 64), tmp_path).enter()
    MemberFolder.existing(str(tmp_path)).end()
    assert [each.name for each in tmp_path.iterdir()] == ["run"]


@pytest.mark.parametrize("others", [[], ["manifest.json"]], ids=["alone", "beside_a_peer"])
def test_a_removed_run_takes_its_contacts_along_unless_another_peer_lives_there(tmp_path, monkeypatch, others):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    run = "b" * 40
    membership = MemberFolder(INVITE, tmp_path)
    membership.run_folder(run).mkdir()
    shared = RunDir(default_root(run))
    shared.root.mkdir(parents=True)
    for name in (shared.contacts.name, *others):
        (shared.root / name).touch()
    membership.remove_runs()
    assert shared.root.exists() == shared.contacts.exists() == bool(others)


@pytest.mark.parametrize("reason", ["the relay is down", "it still trains"])
def test_a_learner_outlasts_the_owners_silence_while_it_may_be_needed(bench, monkeypatch, reason):
    clock = SimpleNamespace(now=time.monotonic(), time=time.time)
    clock.monotonic = lambda: clock.now
    monkeypatch.setattr(member_module, "time", clock)
    bench.tell(GroupStage.TRAINING)
    said = len(bench.said)
    for _ in range(20):
        clock.now += member_module.ABSENT_S / 2
        if reason == "it still trains":
            bench.learners[0].stepped_at = clock.now
        else:
            bench.member.hear_obstacle(f"no relay answers, at {clock.now}")
        assert bench.act() == MemberState.TRAINING
    assert len(bench.said) - said == (reason == "the relay is down")
    bench.member.hear_obstacle("")
    clock.now += member_module.ABSENT_S / 2
    assert bench.act() == MemberState.TRAINING
    clock.now += member_module.ABSENT_S
    assert bench.act() == MemberState.IDLE
