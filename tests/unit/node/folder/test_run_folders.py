"""Whose folder is whose: nothing of a run is written over, and a mistake leaves nothing behind that misleads."""

from __future__ import annotations

import errno
import fcntl
import json
import os
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from geo_diloco.config import PeerConfig, manifest_from_bytes
from geo_diloco.errors import ConfigError, InviteError, ManifestError, ModelError, RunDirError, UserError
from geo_diloco.manifest import EvalSpec, ModelSpec, PeerId, RunManifest, SyncSpec
from geo_diloco.node import export, folder_status, found, join, replay
from geo_diloco.node.api.launch import _settings
from geo_diloco.node.api.thread import NodeThread
from geo_diloco.node.folder.rundir import IdentityLock, RunDir, disk_failure, hold, hold_slot
from geo_diloco.node.startup.found import discard_if_never_founded, prepare_founder
from geo_diloco.runtime.wire.invite import Invite
from tests.support.small_model import FACTORY

MANIFEST = RunManifest(model=ModelSpec(factory=FACTORY), sync=SyncSpec(num_fragments=1))
PEER = PeerId("12" * 32)
FOUNDED = replace(MANIFEST, founder=PeerId("ab" * 32), nonce="cd" * 16)


def prepare(source: Any, folder: Path | None) -> Any:
    ctx = prepare_founder(source, PeerConfig(run_dir=folder), quiet=True)
    ctx.log.close()
    ctx.chain.close()
    ctx.run_dir.release()
    return ctx


def names(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.rglob("*"))


def joined_folder(folder: Path) -> Path:
    folder.mkdir()
    (folder / "manifest.json").write_bytes(FOUNDED.canonical_bytes())
    (folder / "identity.key").write_text("a key")
    return folder


def test_a_founding_that_failed_can_be_tried_again_in_the_same_folder_with_another_model(tmp_path: Path) -> None:
    ctx = prepare(MANIFEST, tmp_path / "run")
    discard_if_never_founded(ctx)
    other = replace(MANIFEST, model=ModelSpec(factory=FACTORY, factory_arguments={"width": 5}))
    again = prepare(other, tmp_path / "run")
    assert again.layout.num_elements == (12,)
    assert again.identity.peer_id == ctx.identity.peer_id


def test_a_founding_that_failed_leaves_no_folder_where_we_chose_the_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    discard_if_never_founded(prepare(MANIFEST, None))
    assert names(tmp_path) == ["geo_diloco", "runs"]


def test_a_model_that_can_not_be_cut_leaves_no_folder(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match="num_fragments is 9"):
        prepare(replace(MANIFEST, sync=SyncSpec(num_fragments=9)), tmp_path / "run")
    assert names(tmp_path) == []


def test_a_scripts_own_manifest_is_checked_and_kept_as_a_file_would_say_it(tmp_path: Path) -> None:
    with pytest.raises(ManifestError, match=r"the manifest given: sync\.quorum = 0; allowed"):
        prepare(replace(MANIFEST, sync=SyncSpec(num_fragments=1, quorum=0)), tmp_path / "wrong")
    assert names(tmp_path) == []
    ctx = prepare(replace(MANIFEST, evaluation=EvalSpec(every_seconds=0)), tmp_path / "run")  # 0.0 in a file
    written = (tmp_path / "run" / "manifest.json").read_bytes()
    assert manifest_from_bytes(written) == ctx.manifest


def test_a_copied_folder_does_not_start_beside_its_original(tmp_path: Path) -> None:
    at_work = prepare_founder(MANIFEST, PeerConfig(run_dir=tmp_path / "run"), quiet=True)
    shutil.copytree(tmp_path / "run", tmp_path / "copy")
    with pytest.raises(RunDirError, match=rf"copy and the folder of process {os.getpid()} are copies of each other"):
        prepare(tmp_path / "copy", None)
    at_work.log.close()
    at_work.chain.close()
    at_work.run_dir.release()
    prepare(tmp_path / "copy", None)


@pytest.mark.parametrize(
    "harm", [Path.unlink, lambda token: token.write_text("\n"), lambda token: token.write_bytes(b"\xff")]
)
def test_a_run_whose_token_is_lost_does_not_open_to_everybody(tmp_path: Path, harm: Any, monkeypatch) -> None:
    prepare(replace(MANIFEST, admission="token"), tmp_path)
    token = (tmp_path / "token").read_text()
    harm(tmp_path / "token")
    prepare(tmp_path, None)
    assert (tmp_path / "token").read_text() == token
    harm(tmp_path / "token")
    monkeypatch.setattr("geo_diloco.node.startup.found.derive_token", lambda *arguments: "as-for-a-random-token")
    with pytest.raises(RunDirError, match=r"token is (missing or empty|damaged).* in invite.txt"):
        prepare(tmp_path, None)


def test_drafts_of_a_killed_process_are_gone_once_its_folder_is_held_again(tmp_path: Path) -> None:
    (tmp_path / "state").mkdir()
    for draft in (tmp_path / ".identity.key.0123.tmp", tmp_path / "state" / ".snapshot-000000000001.json.0123.tmp"):
        draft.write_text("half of it")
    (tmp_path / "vote.json").write_text("{}")
    hold(tmp_path).release()
    assert names(tmp_path) == [".gitignore", "lock", "state", "vote.json"]


def test_a_disk_that_knows_no_locks_is_not_called_in_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(handle: int, operation: int) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", refuse)
    with pytest.raises(RunDirError, match="can't be locked: No locks available; give a folder on another disk"):
        hold(tmp_path)


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")  # the child takes no lock
def test_a_fork_of_a_peer_that_is_gone_does_not_stand_for_it(tmp_path: Path) -> None:
    presence, (told, tell), (began, begin) = IdentityLock(PEER, tmp_path), os.pipe(), os.pipe()
    child = os.fork()
    if child == 0:
        os.close(tell)
        os.write(begin, b".")
        os.read(told, 1)  # until the parent has looked
        os._exit(0)
    os.read(began, 1)
    presence.end()
    IdentityLock(PEER, tmp_path).end()
    os.close(tell)
    assert os.waitpid(child, 0)[1] == 0
    for handle in (told, began, begin):
        os.close(handle)


def test_a_folder_with_a_run_in_it_is_not_founded_in_again(tmp_path: Path) -> None:
    prepare(MANIFEST, tmp_path)
    (tmp_path / "chain.jsonl").write_text("an entry\n")
    with pytest.raises(RunDirError, match="already holds a run; resume it with `geo-diloco start"):
        prepare(MANIFEST, tmp_path)


def test_a_peer_that_joins_keeps_out_of_a_founders_folder_and_of_another_runs(tmp_path: Path) -> None:
    prepare(MANIFEST, tmp_path / "founder")
    with pytest.raises(RunDirError, match="is a founder's folder"):
        hold_slot(FOUNDED.run_id(), tmp_path / "founder")
    folder = joined_folder(tmp_path / "learner")
    before = names(folder)
    with pytest.raises(RunDirError, match="the invite is for"):
        hold_slot(replace(FOUNDED, nonce="ef" * 16).run_id(), folder)
    assert names(folder) == before
    hold_slot(FOUNDED.run_id(), folder).release()


@pytest.mark.parametrize(
    ("act", "said"),
    [
        (lambda folder: export(folder, folder.parent / "out"), "holds no weights"),
        (lambda folder: found(folder), r"has no key\.pem: only the founder's folder can be resumed"),
    ],
)
def test_an_empty_learners_folder_is_neither_resumed_nor_exported_and_stays_untouched(
    act: Any, said: str, tmp_path: Path
) -> None:
    folder = joined_folder(tmp_path / "learner")
    with pytest.raises(RunDirError, match=said):
        act(folder)
    with pytest.raises(RunDirError, match="is the folder of a peer that joined"):
        found(MANIFEST, run_dir=folder)
    (tmp_path / "mine").mkdir()
    with pytest.raises(RunDirError, match=r"is not a run directory: no manifest\.json"):
        act(tmp_path / "mine")
    assert names(tmp_path) == [".gitignore", "identity.key", "learner", "lock", "manifest.json", "mine"]


def test_export_says_what_is_wrong_with_its_arguments_before_the_long_part(tmp_path: Path) -> None:
    with pytest.raises(RunDirError, match=r"is (no|not a) folder"):
        export(tmp_path / "none", tmp_path / "out")
    (tmp_path / "file").write_text("mine")
    with pytest.raises(RunDirError, match=r"is (no|not a) folder"):
        export(tmp_path / "file", tmp_path / "out")
    with pytest.raises(ConfigError, match=r"--to .*not an empty folder"):
        export(tmp_path, tmp_path / "file")


def test_a_run_resumes_where_it_is(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"--run-dir .*resumes where it is"):
        found(tmp_path, run_dir=tmp_path / "elsewhere")
    (tmp_path / "loop").symlink_to(tmp_path / "loop")
    with pytest.raises(ConfigError, match=r"--run-dir .*loop: .*resumes where it is"):
        prepare_founder(tmp_path, PeerConfig(run_dir=tmp_path / "loop"))


def test_damaged_files_of_a_run_are_named(tmp_path: Path) -> None:
    prepare(MANIFEST, tmp_path)
    (tmp_path / "layout.json").write_text("{")
    with pytest.raises(RunDirError, match=r"layout\.json is damaged"):
        prepare(tmp_path, None)
    (tmp_path / "manifest.json").write_text(json.dumps({}))
    with pytest.raises(RunDirError, match=r"manifest\.json: the run's manifest"):
        prepare(tmp_path, None)


@pytest.mark.parametrize("name", ["manifest.json", "chain.jsonl", "blobs/12", "checkpoint/save-1/extra.json", "state"])
def test_a_pipe_where_a_file_or_folder_belongs_is_named_and_never_waited_for(tmp_path: Path, name: str) -> None:
    folder = joined_folder(tmp_path / "peer")
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    (folder / name).unlink(missing_ok=True)
    os.mkfifo(folder / name)
    for act in (
        lambda: folder_status(folder),
        lambda: replay(folder / "tape.jsonl"),
        lambda: hold_slot(FOUNDED.run_id(), folder),
        lambda: hold(folder),
    ):
        with pytest.raises(RunDirError, match=f"{name} is (no|neither)"):
            act()


@pytest.mark.parametrize("name", ["summary.json", "snapshots/2/.snapshot.json.tmp"])
def test_a_file_that_a_running_peer_removes_is_no_damage(
    tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def stat_and_remove(path: Path, **options: Any) -> os.stat_result:
        result = os.stat(path, **options)
        if path == tmp_path / name:
            path.unlink()
        return result

    (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / name).touch()
    monkeypatch.setattr(Path, "stat", stat_and_remove)
    RunDir(tmp_path).check_kinds()
    assert not (tmp_path / name).exists()


def test_a_folder_where_a_file_belongs_is_named(tmp_path: Path) -> None:
    folder = joined_folder(tmp_path / "peer")
    (folder / "vote.json").mkdir()
    with pytest.raises(RunDirError, match=r"vote\.json is not a file; restore the original"):
        hold(folder)


def test_nobody_is_told_to_throw_away_a_founders_key(tmp_path: Path) -> None:
    prepare(MANIFEST, tmp_path)
    os.truncate(tmp_path / "key.pem", 40)
    with pytest.raises(RunDirError, match=r"key\.pem is damaged: restore it from a backup; nobody owns the run"):
        prepare(tmp_path, None)


def test_a_founder_that_lost_its_chain_and_snapshots_does_not_found_the_run_again(tmp_path: Path) -> None:
    prepare(MANIFEST, tmp_path)
    vote = {"branch": "", "lineage": 0, "term": 1, "voted_for": None, "held": [0, 0, -1], "enrolment": "ab"}
    (tmp_path / "vote.json").write_text(json.dumps(vote))
    prepare(tmp_path, None)
    (tmp_path / "vote.json").write_text(json.dumps(vote | {"held": [0, 1, 7]}))
    with pytest.raises(RunDirError, match=r"chain.jsonl has no entries.*geo-diloco restore"):
        prepare(tmp_path, None)


@pytest.mark.parametrize("size", [0, 100])
def test_a_torn_manifest_of_a_peer_that_joined_is_not_taken_for_another_run(tmp_path: Path, size: int) -> None:
    folder = joined_folder(tmp_path / "peer")
    os.truncate(folder / "manifest.json", size)
    hold_slot(FOUNDED.run_id(), folder).release()


def test_what_the_disk_says_becomes_one_line_with_the_folder_and_what_to_do(tmp_path: Path) -> None:
    full = disk_failure(tmp_path, OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(tmp_path / "tape.jsonl")))
    assert str(full) == (
        f"run directory {tmp_path}: no space left on device ({tmp_path / 'tape.jsonl'}); free some space and retry, "
        "or give another --run-dir"
    )


@pytest.mark.parametrize("given", [None, 3, {"invite": 1}])
def test_a_script_that_passes_something_else_is_told_what_is_wanted(given: Any) -> None:
    with pytest.raises(UserError, match="give the invite"):
        join(given)
    with pytest.raises(UserError, match="give a manifest"):
        found(given)
    with pytest.raises(UserError, match="give a PeerConfig"):
        _settings({}, {})  # type: ignore[arg-type]


def test_settings_given_by_name_are_checked_and_win_over_a_config() -> None:
    assert _settings(PeerConfig(threads=1, port=5), {"threads": 2}) == PeerConfig(threads=2, port=5)
    with pytest.raises(ConfigError, match="typo = 1 is no known key"):
        join(Invite(run=FOUNDED.run_id(), bootstraps=("/ip4/127.0.0.1/tcp/1/p2p/Qm1",)), typo=1)
    with pytest.raises(InviteError):
        join("gd1-x")


def test_a_closed_node_says_so_and_leaves_no_coroutine_behind() -> None:
    thread = NodeThread("test")
    thread.stop()

    async def ask() -> None:
        raise AssertionError("never runs")

    with pytest.raises(UserError, match="has left the run"):
        thread.wait(ask())


def test_a_learner_and_a_standby_get_their_own_slots_back_in_any_order(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    standby, learner = (hold_slot(FOUNDED.run_id(), None) for _ in range(2))
    standby.ports.write_text("{}")
    learner.checkpoint.mkdir()
    for each in (standby, learner):
        each.release()
    for expected, is_standby in ((learner, False), (standby, True)):
        again = hold_slot(FOUNDED.run_id(), None, is_standby=is_standby)
        again.release()
        assert again.root == expected.root
