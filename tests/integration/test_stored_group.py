"""Stored groups and memberships still work.

0.12.0 wrote a stopped `finetune` of described rows. 0.13.0 wrote a trusted member, and one that holds a finished model.
0.14.0 wrote a group with two relays, and 0.15.0 another stopped `finetune`.
"""

import json
import math

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

from geo_diloco.groups.membership import MemberFolder
from geo_diloco.node import export, replay
from geo_diloco.numerics.fragments import Layout, fragment_digest, gather
from geo_diloco.runtime.storage.chain import read_entries
from tests.fixtures.fine_tunes import COMMITS, running_relay, token_stream
from tests.fixtures.groups import FINETUNE, RELAY_PORTS, allow
from tests.journeys.command import DHT_VARIABLE
from tests.support.script_runs import command
from tests.support.stored_group import RELAYED, STOPPED, STOPPED_015, TRUSTED, WAITING, StoredGroup
from tests.support.stored_runs import commits_of

pytestmark = pytest.mark.integration
on_fixed_ports = pytest.mark.xdist_group("fixture-ports")


@pytest.fixture
def group(request, tmp_path):
    with StoredGroup(tmp_path, getattr(request, "param", STOPPED)) as stored:
        yield stored


@pytest.mark.parametrize("group", [STOPPED, RELAYED, STOPPED_015], indirect=True)
def test_the_tapes_replay(group):
    for folder in (group.founder, group.founder / "peer-1", group.members_run):
        result = replay(folder / "tape.jsonl")
        assert result.divergence is None
        assert result.updates_checked >= COMMITS


@pytest.mark.parametrize("group", [STOPPED, STOPPED_015], indirect=True)
def test_the_described_rows_give_the_stored_token_stream(group):
    assert token_stream(group.founder) == group.read("stream.json")


@pytest.mark.parametrize("group", [WAITING], indirect=True)
def test_a_member_keeps_the_single_relay_of_its_ongoing_run(group):
    relay = "relay://" + "s" * 16 + "@192.0.2.1:31331"
    path = group.membership / "group-ongoing.json"
    path.write_text(path.read_text().replace('"relay":""', f'"relay":"{relay}"'))
    assert MemberFolder.existing(str(group.membership)).ongoing().announcement.relays == relay


@pytest.mark.parametrize("group", [STOPPED_015], indirect=True)
def test_the_export_of_a_stopped_finetune_has_the_committed_weights(group):
    layout = Layout.from_json((group.founder / "layout.json").read_text())
    base = AutoModelForCausalLM.from_pretrained(group.root / "base")
    model = PeftModel.from_pretrained(base, export(group.founder, group.root / "adapter"))
    tensors = dict(model.named_parameters(remove_duplicate=False))
    exported = {p: fragment_digest(gather(tensors, layout, p)) for p in range(layout.num_fragments)}
    assert exported == {commit.fragment: commit.state_digest for commit in commits_of(group.founder)}


@on_fixed_ports
@pytest.mark.parametrize("group", [STOPPED, TRUSTED, WAITING, STOPPED_015], indirect=True)
def test_the_group_keeps_its_invite_and_its_member(group, monkeypatch):
    monkeypatch.setattr("geo_diloco.groups.host.ROLL_CALL_S", 0.0)
    monkeypatch.setenv("XDG_STATE_HOME", str(group.root / "owner"))
    created = json.loads(command("group", "create", "lab", "--json"))
    assert created.keys() >= {"name", "invite", "folder"}
    assert created["invite"] == (group.membership / "group-invite.txt").read_text().strip()

    (stored,) = group.read("members.json")
    (listed,) = json.loads(command("group", "members", "--json"))
    only_online = dict.fromkeys(stored.keys() & {"stands_by", "holds_model"}, False)
    assert listed.items() >= (stored | only_online | {"state": "offline"}).items()
    assert listed["trusted"] == (group.root.name != "group")

    monkeypatch.setenv("XDG_STATE_HOME", str(group.root / "member"))
    assert MemberFolder.existing("lab").identity().peer_id == stored["id"]


@pytest.mark.slow
@on_fixed_ports
@pytest.mark.paced
def test_the_stopped_finetune_resumes_with_its_own_plan_and_budget(group):
    manifest = group.read(group.founder / "manifest.json")
    before = group.read(group.founder / "summary.json")
    learner = group.read(group.founder / "peer-1/summary.json")
    chain = read_entries(group.founder / "chain.jsonl")

    assert "resuming the unfinished run" in group.finetune()

    assert list(group.founder.parent.iterdir()) == [group.founder]
    assert group.read(group.founder / "manifest.json") == manifest
    entries = read_entries(group.founder / "chain.jsonl")
    assert entries[: len(chain)] == chain

    after = group.read(group.founder / "summary.json")
    assert after.keys() >= before.keys()
    assert after["finished"]
    budget = manifest["stop"]["tokens"]
    assert after["schedule"]["stop_tokens"] == budget
    assert after["tokens_total"] == pytest.approx(budget, rel=0.1)

    plan = [each.plan for each in entries if each.kind == "plan"][-1]
    assert plan.batch_size == manifest["adaptive"]["batch_size"]
    rate_for_two = before["rules"]["learning_rate"]["value"]
    rate_for_one = manifest["adaptive"]["learning_rate"]  # once the syncer has given up on the absent member
    assert plan.learning_rate in (rate_for_two, rate_for_one)

    commits = [each for each in entries[len(chain) :] if each.kind == "commit"]
    merged = [each for commit in commits for each in commit.participants]
    assert {each.peer for each in merged} == {learner["peer"]}
    assert merged[0].last_step > learner["step"]
    assert (group.root / "model/model.safetensors").exists()
    assert replay(group.founder / "tape.jsonl").divergence is None


@pytest.mark.parametrize("group", [WAITING], indirect=True)
def test_the_tapes_of_a_handed_over_run_replay(group):
    standby = group.wait_model()
    assert replay(group.founder / "tape.jsonl").divergence is None
    result = replay(standby / "tape.jsonl")
    assert result.divergence is None
    assert result.updates_checked == len(commits_of(standby)) > 0


@pytest.mark.slow
@on_fixed_ports
@pytest.mark.parametrize("group", [WAITING], indirect=True)
def test_the_waiting_model_is_collected(group, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(group.root / "owner"))
    commits = commits_of(group.wait_model())
    assert commits and not commits_of(group.founder)

    group.start_member()
    group.wait(lambda: json.loads(command("group", "members", "--json"))[0]["holds_model"], "the member's check-in")
    output = group.finetune()
    group.wait(lambda: not group.run_folders(), "the member to delete the collected model")
    assert group.stop("member") == 0

    assert "resuming the unfinished run" in output
    assert "Traceback" not in output + group.log("member")
    assert commits_of(group.founder) == commits
    assert replay(group.founder / "tape.jsonl").divergence is None
    assert group.read("model/geo_diloco.json")["final"]
    assert not group.read("owner/geo_diloco/groups/lab/group.json")["awaited"]

    weights = load_file(group.root / "model/model.safetensors")
    base = load_file(group.root / "base/model.safetensors")
    torch.testing.assert_close(weights, load_file(group.root / "expected.safetensors"))
    assert any(not torch.allclose(weights[name], base[name], atol=1e-3) for name in base)


def assert_finishes_with_the_member(group: StoredGroup) -> None:
    """The owner's learner waits after its first step, since it could finish the run before the member has started."""
    before = commits_of(group.founder)
    learner = group.read(group.members_run / "summary.json")["peer"]

    def merged() -> set[str]:
        return {each.peer for commit in commits_of(group.founder)[len(before) :] for each in commit.participants}

    allow(group.root, 1)
    group.start_member()
    group.begin("owner", *FINETUNE, variables={DHT_VARIABLE: "1"}, is_held=True)
    group.wait(lambda: learner in merged(), "the member's work")
    allow(group.root, math.inf)
    assert group.ended("owner") == 0, group.log("owner")
    assert group.stop("member") == 0

    assert "resuming the unfinished run" in group.log("owner")
    assert commits_of(group.founder)[: len(before)] == before
    assert group.read("model/geo_diloco.json")["final"]
    assert replay(group.founder / "tape.jsonl").divergence is None


@pytest.mark.slow
@on_fixed_ports
@pytest.mark.parametrize("group", [RELAYED], indirect=True)
@pytest.mark.parametrize("relay", [0, 1])
def test_the_group_with_two_relays_resumes_through_either(group, relay):
    with running_relay(group.root / f"relay-{relay}", RELAY_PORTS[relay]):
        assert_finishes_with_the_member(group)


@pytest.mark.slow
@on_fixed_ports
@pytest.mark.parametrize("group", [STOPPED_015], indirect=True)
def test_the_stopped_finetune_resumes_with_its_member(group):
    assert_finishes_with_the_member(group)
