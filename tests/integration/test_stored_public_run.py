"""A public run that 0.15.0 wrote keeps its weights, its credit and its bucket."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import geo_diloco
from geo_diloco.config import PeerConfig
from geo_diloco.node import export, replay
from geo_diloco.node.api.standby import Standby
from geo_diloco.runtime.wire.invite import Invite
from tests.fixtures.fine_tunes import COMMITS, HOST
from tests.fixtures.public import ADA, HIDDEN, LOCATION, PLACES, read_page, read_published, running_bucket, volunteer
from tests.support.stored_runs import ROLES, commits_of, copy_run, stored_status
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration
PUBLIC = "release015/public"


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return copy_run(PUBLIC, tmp_path)


@pytest.mark.parametrize("role", ROLES)
def test_the_tapes_replay(root: Path, role: str) -> None:
    result = replay(root / role / "tape.jsonl")
    assert result.divergence is None
    assert result.updates_checked >= COMMITS


@pytest.mark.parametrize("role", ["founder", "standby"])
def test_the_export_has_the_same_weights_and_credit(root: Path, role: str) -> None:
    model = export(root / role, root / "model")
    expected = load_file(root / "expected.safetensors")
    torch.testing.assert_close(load_file(model / "model.safetensors"), expected, rtol=0, atol=0)
    assert (model / "contributors.csv").read_text() == (root / "contributors.csv").read_text()
    card = (model / "README.md").read_text("utf-8")
    assert ADA.name in card
    assert HIDDEN.name not in card


@pytest.mark.slow
@pytest.mark.xdist_group("fixture-ports")
@pytest.mark.usefixtures("direct_peers")
@pytest.mark.skipif(not shutil.which("weed"), reason="needs SeaweedFS")
def test_the_run_resumes_with_its_credit_and_its_bucket(root: Path) -> None:
    stored_ada, stored_hidden = stored_status(PUBLIC)["credit"]["leaders"]
    stored_commits = commits_of(root / "founder")
    stored_page = json.loads((root / "bucket/run.json").read_text())
    paths = [each for each in (root / "bucket").rglob("*") if each.is_file()]
    files = {each.relative_to(root / "bucket").as_posix(): each.read_bytes() for each in paths}
    standby_invite = Invite.parse((root / "standby/invite.txt").read_text().strip())

    shutil.rmtree(root / "learner/assets")

    with (
        running_bucket(files) as bucket,
        geo_diloco.found(root / "founder") as founder,
        Standby(standby_invite, PeerConfig(run_dir=root / "standby", announce=HOST)) as standby,
    ):
        volunteer(root, founder, "learner")
        wait_until(lambda: standby.status()["commits"] > len(stored_commits), "the standby to follow")
        wait_until(lambda: read_page(bucket).get("tokens", 0) > stored_page["tokens"], "the new work on the page")
        status = founder.status()
        page = wait_until(lambda: read_page(bucket), "the page")
        # The files that the learner has lost are published again, under names that a CDN caches.
        names = [each.removeprefix(f"{LOCATION}/") for each in bucket.sizes(f"{LOCATION}/files")]
        assert names and all(name.endswith(".bin") for name in names)
        again = {name.removesuffix(".bin"): read_published(bucket, name) for name in names}
        assert again.keys() & files.keys() and all(files.get(name, data) == data for name, data in again.items())

    assert commits_of(root / "founder")[: len(stored_commits)] == stored_commits
    assert status["publishing"]["uploaded_bytes"] > 0
    assert status["credit"]["tokens"] == status["tokens_total"]
    ada, hidden = status["credit"]["leaders"]
    assert hidden == stored_hidden
    assert ada == stored_ada | {"tokens": status["tokens_total"] - hidden["tokens"]}
    assert ada["tokens"] > stored_ada["tokens"]
    assert [each["name"] for each in page["leaders"]] == [ADA.name, ""]
    assert page["places"] == PLACES
    assert [replay(root / role / "tape.jsonl").divergence for role in ROLES] == [None] * 3
