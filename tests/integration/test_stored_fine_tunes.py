"""Runs from `init` replay, export and resume.

0.6.0 wrote a chat run, a script run and a run with a sparse plan. 0.13.0 wrote a short run from scratch.
0.15.0 wrote a run on MDS shards, and one that masks documents.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

import geo_diloco
from geo_diloco.node import export, replay
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.numerics.codecs import frame
from geo_diloco.numerics.fragments import Layout, fragment_digest, gather
from geo_diloco.protocol.syncer.fleet import learner_views
from geo_diloco.runtime.storage.chain import read_entries
from tests.fixtures.fine_tunes import (
    COMMITS,
    TWO_LEARNERS,
    running_relay,
    token_stream,
    train_builtin,
    train_script,
    train_two_until,
    train_until,
)
from tests.support.stored_runs import commits_of, copy_run
from tests.support.tuned_fleet import Fleet

pytestmark = pytest.mark.integration
on_fixed_ports = pytest.mark.xdist_group("fixture-ports")
NAMES = {
    "chat": "release060",
    "script": "release060",
    "sparse": "release060",
    "scratch": "release013",
    "mds": "release015",
    "masked": "release015",
}
WITH_ADAPTER = ("chat", "script")
ROLES = ("founder", "learner")
NEW_COMMITS = 4


def stored(name: str, to: Path) -> Path:
    return copy_run(f"{NAMES[name]}/{name}", to)


def plans_of(folder: Path) -> list[Any]:
    return [entry.plan for entry in read_entries(folder / "chain.jsonl") if entry.kind == "plan"]


def codecs_of(commit: Any, folder: Path) -> set[str]:
    """Return the codecs of a commit's update and contributions."""
    blobs = (commit.update, *(each.contribution for each in commit.participants))
    return {frame.inspect((folder / "blobs" / each.digest).read_bytes()).codec for each in blobs}


def with_adapter(root: Path, adapter: Path) -> PeftModel:
    """Load an adapter onto the base that the run stores."""
    assets = root / "founder/assets"
    base = shutil.copytree(assets / "original", root / "base")
    shutil.copy(assets / "base/model.safetensors", base)
    return PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(base), adapter)


def assert_exports(root: Path, role: str) -> None:
    folder = export(root / role, root / "model")
    model = with_adapter(root, folder) if root.name in WITH_ADAPTER else AutoModelForCausalLM.from_pretrained(folder)
    layout = Layout.from_json((root / "founder/layout.json").read_text())
    tensors = dict(model.named_parameters(remove_duplicate=False))
    exported = {p: fragment_digest(gather(tensors, layout, p)) for p in range(layout.num_fragments)}
    assert exported == {commit.fragment: commit.state_digest for commit in commits_of(root / role)}


@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize("name", NAMES)
def test_replay(tmp_path: Path, name: str, role: str) -> None:
    result = replay(stored(name, tmp_path) / role / "tape.jsonl")
    assert result.divergence is None
    assert result.updates_checked >= COMMITS
    assert result.events_not_replayed > 0 and result.replay_with


@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize("name", NAMES)
def test_export_has_the_committed_weights(tmp_path: Path, name: str, role: str) -> None:
    assert_exports(stored(name, tmp_path), role)


@pytest.mark.parametrize("name", WITH_ADAPTER)
def test_the_merged_export_agrees_with_the_adapter(tmp_path: Path, name: str) -> None:
    root = stored(name, tmp_path)
    adapted = with_adapter(root, export(root / "founder", tmp_path / "adapter"))
    folder = export(root / "founder", tmp_path / "merged", merge=True)
    inputs = AutoTokenizer.from_pretrained(folder)("tide pier", return_tensors="pt")
    logits = AutoModelForCausalLM.from_pretrained(folder)(**inputs).logits
    assert torch.allclose(logits, adapted(**inputs).logits, atol=1e-4)
    with adapted.disable_adapter():
        assert not torch.allclose(logits, adapted(**inputs).logits, atol=1e-4)


@pytest.mark.parametrize("name", ["chat", "scratch", "mds", "masked"])
def test_the_data_gives_the_stored_token_stream(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    root = stored(name, tmp_path)
    monkeypatch.chdir(root)
    assert token_stream(root / "founder") == json.loads((root / "stream.json").read_text())


def assert_trains_on(root: Path, founder: Any, train: Callable[[geo_diloco.Peer], None]) -> set[str]:
    """Resume the stored learner, and check that its work extends the chain. Return the peers that were relayed."""
    before = json.loads((root / "learner/summary.json").read_text())
    chain = read_entries(root / "founder/chain.jsonl")
    relayed: set[str] = set()

    def has_trained() -> bool:
        status = founder.status()
        relayed.update(status["relay"]["peers"] if status.get("relay") else ())
        return status["commits"] >= before["commits"] + NEW_COMMITS

    train_until(root, train, has_trained)
    assert read_entries(root / "founder/chain.jsonl")[: len(chain)] == chain
    commits = commits_of(root / "founder")[before["commits"] :]
    merged = [each for commit in commits for each in commit.participants]
    assert len(commits) >= NEW_COMMITS
    assert {each.peer for each in merged} == {before["peer"]}
    assert any(each.last_step > before["step"] and each.norm > 0 for each in merged)
    assert f"resuming after step {before['step']} " in (root / "learner/log.jsonl").read_text()
    return relayed


def assert_replays(root: Path) -> None:
    assert [replay(root / role / "tape.jsonl").divergence for role in ROLES] == [None, None]


@pytest.mark.slow
@on_fixed_ports
def test_the_private_chat_run_resumes_through_its_relay(tmp_path: Path) -> None:
    root = stored("chat", tmp_path)
    with running_relay(root / "relay"), geo_diloco.found(root / "founder") as founder:
        relayed = assert_trains_on(root, founder, train_builtin)
    assert relayed == {json.loads((root / "learner/summary.json").read_text())["peer"]}
    assert_replays(root)


@pytest.mark.slow
@on_fixed_ports
def test_the_script_run_resumes_with_its_trainer(tmp_path: Path) -> None:
    root = stored("script", tmp_path)
    with geo_diloco.found(root / "founder") as founder:
        assert_trains_on(root, founder, train_script)
    assert_replays(root)


@pytest.mark.slow
@on_fixed_ports
def test_the_sparse_run_resumes_with_the_codecs_of_its_plan(tmp_path: Path) -> None:
    root = stored("sparse", tmp_path)
    folder = root / "founder"
    plan = plans_of(folder)[-1]
    commits = commits_of(folder)
    assert plan.is_sparse_up and plan.is_sparse_down
    assert [codecs_of(each, folder) for each in (commits[0], commits[-1])] == [{"int4"}, {"sparse"}]
    with geo_diloco.found(folder) as founder:
        assert_trains_on(root, founder, train_builtin)
    assert codecs_of(commits_of(folder)[len(commits)], folder) == {"sparse"}
    assert_replays(root)


@pytest.mark.slow
@on_fixed_ports
@pytest.mark.usefixtures("direct_peers")
@pytest.mark.parametrize("name", ["mds", "masked"])
def test_a_run_on_a_labs_corpus_resumes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    root = stored(name, tmp_path)
    monkeypatch.chdir(root)
    with geo_diloco.found(root / "founder") as founder:
        assert_trains_on(root, founder, train_builtin)
    assert_replays(root)
    assert_exports(root, "founder")


def test_the_stored_plan_is_the_one_for_two_equal_learners(tmp_path: Path) -> None:
    folder = stored("scratch", tmp_path) / "founder"
    plan = plans_of(folder)[-1]
    fleet = Fleet([1, 1], read_manifest(RunDir(folder)).rules())

    def plan_for(*speeds: float) -> Any:
        fleet.speeds = dict(enumerate(speeds))
        fleet.train()
        return fleet.plan

    fleet.plan = plan
    fleet.new_term()
    assert plan_for(1, 1) == plan
    assert plan_for(1).batch_size == 2 * plan.batch_size
    assert plan_for(1, 1) == plan
    assert plan_for(1, 3).batch_size < plan.batch_size


@pytest.fixture
def equal_speeds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Show the plan equally fast learners. It divides the step by speed, and a busy host makes any two differ."""

    def equal_views(*arguments: Any) -> tuple[Any, ...]:
        return tuple(replace(each, proven_rate=min(1, each.proven_rate)) for each in learner_views(*arguments))

    monkeypatch.setattr("geo_diloco.protocol.syncer.machine.learner_views", equal_views)


@pytest.mark.slow
@pytest.mark.paced
@on_fixed_ports
@pytest.mark.usefixtures("direct_peers", "equal_speeds")
def test_the_run_from_scratch_resumes_with_its_plan_for_two_learners(tmp_path: Path) -> None:
    root = stored("scratch", tmp_path)
    folder = root / "founder"
    manifest = json.loads((folder / "manifest.json").read_text())
    before = {name: json.loads((root / name / "summary.json").read_text()) for name in TWO_LEARNERS}
    chain = read_entries(folder / "chain.jsonl")
    num_commits = len(commits_of(folder))
    plan = plans_of(folder)[-1]
    assert 2 * plan.batch_size == manifest["adaptive"]["batch_size"]
    assert plan.eta > manifest["adaptive"]["eta"]
    planned = {name: getattr(plan, name) for name in ("batch_size", "learning_rate", "warmup_steps", "merge", "eta")}

    def last_steps() -> dict[str, int]:
        commits = commits_of(folder)[num_commits:]
        return {each.peer: each.last_step for commit in commits for each in commit.participants}

    def has_trained() -> bool:
        """If one learner is very late, the syncer first plans for the other alone."""
        has_plan = all(getattr(plans_of(folder)[-1], name) == value for name, value in planned.items())
        return has_plan and len(last_steps()) == 2 and len(commits_of(folder)) >= num_commits + NEW_COMMITS

    with geo_diloco.found(folder) as founder:
        resumed = founder.status()
        train_two_until(root, has_trained)
        assert not founder.is_finished, "the run ended before both learners had trained by its plan"

    assert resumed["plan"]["batch_size"] == plan.batch_size
    assert resumed["rules"]["eta"]["value"] == plan.eta
    assert resumed["schedule"]["stop_tokens"] == manifest["stop"]["tokens"]
    assert read_entries(folder / "chain.jsonl")[: len(chain)] == chain
    for name, summary in before.items():
        assert f"resuming after step {summary['step']} " in (root / name / "log.jsonl").read_text()
        assert last_steps()[summary["peer"]] > summary["step"]
    assert token_stream(folder) == json.loads((root / "stream.json").read_text())
    assert_replays(root)
    assert_exports(root, "founder")
