"""The released code, taken from git history, meets the current code as real processes."""

import math

import pytest

from geo_diloco.cli.monitor.status_text import status_text
from geo_diloco.errors import ConfigError, RefusedError
from geo_diloco.node import amend, extend, hand_over, list_snapshots, reform, rollback
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.tools.admin.access.invites import rotate_token
from geo_diloco.tools.admin.access.revocation import pardon, revoke
from geo_diloco.tools.admin.finish import finish
from geo_diloco.version import __version__
from tests.fixtures.groups import allow, founder_folder
from tests.support.forks import REPOSITORY
from tests.support.peers import Peers
from tests.support.releases import (
    RELEASE_012,
    RELEASE_013,
    RELEASE_014,
    RELEASE_050,
    RELEASE_060,
    WIRE_5,
    WIRE_6,
    released_code,
)
from tests.support.stored_group import TRUSTED, StoredGroup
from tests.support.stored_runs import commits_of
from tests.support.tiers import weekly

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(900)]

MANIFEST = """\
data = { sequence_length = 16, batch_size = 2 }
sync = { interval_steps = 4, num_fragments = 2, overlap_steps = 1 }
stop = { commits = 100000 }
evaluation = { every_seconds = 0, sequences = 2 }
election = { lease_seconds = 4.0, electors = 3, one_machine = true }
"""
PLAIN = 'model = { factory = "tests.support.tiny_language:tiny_language", factory_arguments = { width = 4 } }'
WITH_BUFFERS = 'model = { factory = "tests.support.normalized_language:normalized_language" }'
STRANGER = "a" * 64
WITH_TRUST = [RELEASE_013, RELEASE_014]
WITH_GROUPS = [RELEASE_012, *WITH_TRUST]
each_compatible_release = pytest.mark.parametrize("commit", [WIRE_6, RELEASE_050, RELEASE_060, *WITH_GROUPS])
each_release_weekly = pytest.mark.parametrize("commit", [RELEASE_060, *WITH_GROUPS, *weekly(WIRE_6, RELEASE_050)])
each_release_with_groups = pytest.mark.parametrize("commit", WITH_GROUPS)
on_fixed_ports = pytest.mark.xdist_group("fixture-ports")


@pytest.fixture
def peers(tmp_path):
    (tmp_path / "run.toml").write_text(MANIFEST + PLAIN)
    with Peers(tmp_path) as started:
        yield started


@each_compatible_release
def test_an_old_learner_trains_on_while_founder_and_standby_upgrade(peers, tmp_path, commit):
    old = released_code(commit)
    invite = peers.found(old)
    peers.standby("standby", invite, old)
    peers.learner("learner", invite, code=old)
    peers.wait(lambda: len(peers.syncer()[1].get("election", {}).get("roster", ())) == 3, "three electors")
    peers.wait_commits(2)

    assert peers.stop("standby") == 0
    peers.standby("standby", invite)
    peers.wait(lambda: peers.status("standby").get("connected"), "the upgraded standby")
    peers.wait_commits(2)
    assert peers.stop("founder") == 0
    peers.found()
    peers.wait_commits(6)

    assert [peers.status(name)["version"] for name in ("founder", "standby")] == [__version__] * 2
    assert not peers.syncer()[1]["refused"]
    assert peers.stop("learner") == 0
    commits = [each for each in read_entries(tmp_path / "learner/chain.jsonl") if each.kind == "commit"]
    assert commits[-1].header.term > commits[0].header.term


@each_compatible_release
@pytest.mark.usefixtures("short_survey")
def test_the_owner_commands_work_on_released_servers(peers, tmp_path, commit):
    old = released_code(commit)
    folder = tmp_path / "founder"
    (tmp_path / "run.toml").write_text(MANIFEST.replace("every_seconds = 0", "every_seconds = 2") + PLAIN)
    invite = peers.found(old)
    peers.standby("standby", invite, old)
    peers.learner("learner", invite, "--no-elector")
    peers.wait_commits(2)
    peers.wait(lambda: peers.status("founder")["election"]["standbys"], "the standby")

    assert amend(str(folder), ["eta=0.5"])["rules"]["eta"]["value"] == 0.5
    assert revoke(folder, STRANGER)["state"] == pardon(folder, STRANGER)["state"] == "durable"
    assert rotate_token(folder, keep_connected=True)["state"] == "durable"
    peers.wait(lambda: list_snapshots(folder), "a snapshot")
    assert rollback(folder, 0).startswith("the run continues from snapshot 0")
    assert hand_over(folder).startswith("handed over")
    assert reform(str(folder), ["all-live"], force=True, confirm=lambda plan: True).startswith("reformed")
    peers.wait_commits(2)
    assert peers.syncer()[1]["lineage"] == 1
    finish(str(folder))
    assert peers.ended("learner") == 0


@each_release_weekly
def test_a_run_is_extended_while_its_released_founder_still_runs(peers, tmp_path, commit):
    (tmp_path / "run.toml").write_text(MANIFEST.replace("100000", "2") + PLAIN)
    invite = peers.found(released_code(commit))
    peers.learner("learner", invite, "--no-elector")
    assert peers.ended("learner") == 0
    assert extend(tmp_path / "founder", ["commits=1000"]).commits == 1000
    assert peers.ended("founder") == 0
    check_the_remedy(peers, peers.found())


def test_an_amendment_or_extension_names_the_old_learner_that_it_would_eject(peers, tmp_path):
    folder = tmp_path / "founder"
    warnings = []
    peers.learner("learner", peers.found(), "--no-elector", code=released_code(WIRE_6))
    peers.wait_commits(2)
    named = f"{peers.status('founder')['learners'][0]['peer'][:8]} (0.1.0 on "

    with pytest.raises(ConfigError, match="nothing was changed"):
        amend(str(folder), ["interval_steps=8"], confirm=warnings.append)
    assert peers.status("founder")["amended"] == []
    peers.wait_commits(2)
    assert amend(str(folder), ["commits=1"], confirm=warnings.append)["warnings"] == []
    assert peers.ended("learner") == 0
    with pytest.raises(ConfigError, match="nothing was changed"):
        extend(folder, ["commits=1000"], confirm=warnings.append)
    assert peers.stop("founder") == 0
    assert extend(folder, ["commits=1000"], confirm=lambda warning: warnings.append(warning) is None).commits == 1000
    assert [named in each for each in warnings] == [True] * 3


def test_without_a_terminal_an_amendment_ejects_only_with_yes(peers, tmp_path):
    invite = peers.found()
    peers.learner("learner", invite, "--no-elector", code=released_code(WIRE_6))
    peers.wait_commits(2)
    with pytest.raises(ConfigError, match=r"ejects these peers.*nothing was changed"):
        amend(str(tmp_path / "founder"), ["interval_steps=8"])
    peers.start("unasked", "amend", tmp_path / "founder", "--set", "interval_steps=8")
    assert peers.ended("unasked") == ConfigError.exit_status
    assert peers.status("founder")["amended"] == []
    peers.start("amend", "amend", tmp_path / "founder", "--set", "interval_steps=8", "--yes")
    assert peers.ended("amend") == 0
    assert peers.log("amend").count("ejects these peers") == 1
    assert "amendment 1 is in force" in peers.log("amend")
    assert peers.ended("learner") != 0
    check_the_remedy(peers, invite)


def check_refusal(peers, reason):
    assert peers.ended("learner") == 4
    assert reason in " ".join(peers.log("learner").split())
    peers.wait(lambda: peers.status("founder").get("refused"), "the refusal in the status")
    text = status_text(peers.status("founder"))
    assert "(upgrade_needed)" in text and reason in text and "Wait" not in text


def check_the_remedy(peers, invite):
    peers.learner("learner", invite, "--no-elector")
    peers.wait_commits(2)
    assert peers.status("founder")["refused"] == []


def test_an_old_learner_is_told_to_upgrade_for_buffers(peers, tmp_path):
    old = released_code(WIRE_6)
    (tmp_path / "run.toml").write_text(MANIFEST + WITH_BUFFERS)
    peers.learner("learner", invite := peers.found(), "--no-elector", code=old)
    check_refusal(peers, "must upgrade: it has geo-diloco 0.1.0, and the run needs 0.2.0 or newer")
    check_the_remedy(peers, invite)


def test_wire_5_peers_and_current_ones_say_who_must_upgrade(peers, tmp_path):
    old = released_code(WIRE_5)
    versions = "geo-diloco 0.1.0 (wire 5)", f"geo-diloco {__version__} (wire 6)"
    invite = peers.found(old)
    peers.learner("learner", invite, "--no-elector", code=old)
    peers.learner("newer", invite, "--no-elector")
    told = "the run's server has {}, the joining peer {}: the owner must upgrade".format(*versions)
    peers.wait(lambda: told in peers.log("newer"), "the new learner's warning")
    peers.stop("newer")
    with pytest.raises(RefusedError, match="the server must upgrade"):
        revoke(tmp_path / "founder", STRANGER)
    peers.wait_commits(2)

    assert peers.stop("founder") == 0
    peers.may_fail = {"learner"}
    invite = peers.found()
    peers.may_fail = set()
    check_refusal(peers, "the joining peer must upgrade: it has {}, the run's server {}".format(*versions))
    check_the_remedy(peers, invite)
    assert revoke(tmp_path / "founder", STRANGER)["state"] == "durable"


def check_a_members_run(group, *flags, owner=REPOSITORY, member=REPOSITORY):
    """Run `finetune` with too little disk for the owner's own learner, so that the member trains all of it."""
    group.start_member(member)
    output = group.finetune(*flags, code=owner, variables={"GEO_DILOCO_MAX_DISK": "100kB"})
    assert "--max-disk" in output
    assert (group.root / "model/model.safetensors").exists()
    group.wait(lambda: "finished, with" in group.log("member"), "the member to finish")
    assert group.stop("member") == 0

    (stored,) = group.read("members.json")
    members = group.read("owner/geo_diloco/groups/lab/group.json")["members"]
    assert list(members) == [stored["id"]]
    assert sum(members[stored["id"]]["run_tokens"].values()) > 0
    assert "Traceback" not in output + group.log("member")
    return members[stored["id"]]


@on_fixed_ports
@each_release_with_groups
def test_a_released_member_trains_a_new_run_of_an_upgraded_owner(tmp_path, commit):
    with StoredGroup(tmp_path) as group:
        record = check_a_members_run(group, "--epochs", 0.5, member=released_code(commit))
    assert record["run"] != group.founder.name


@on_fixed_ports
@each_release_with_groups
def test_an_upgraded_member_completes_the_run_of_a_released_owner(tmp_path, commit):
    with StoredGroup(tmp_path) as group:
        before = group.read(group.members_run / "summary.json")
        record = check_a_members_run(group, owner=released_code(commit))
    assert record["run"] == group.founder.name
    assert record["run_tokens"][before["peer"]] > before["tokens"]


@on_fixed_ports
@pytest.mark.parametrize("commit", WITH_TRUST)
@pytest.mark.parametrize("released", ["owner", "member"])
def test_a_trusted_member_finishes_a_detached_run_and_the_owner_collects_it(tmp_path, released, commit):
    code = {"owner": REPOSITORY, "member": REPOSITORY} | {released: released_code(commit)}
    flags = "--epochs", 1
    with StoredGroup(tmp_path, TRUSTED) as group:
        allow(group.root, 0)
        group.start_member(code["member"], is_held=True)
        output = group.finetune(*flags, "--detach", code=code["owner"])
        assert "member goes on with the run" in output
        founder = founder_folder(group.root)
        assert not commits_of(founder)

        allow(group.root, math.inf)
        commits = commits_of(group.wait_model())
        output += group.finetune(*flags, code=code["owner"])
        group.wait(lambda: not group.run_folders(), "the member to delete the collected model")
        assert group.stop("member") == 0

    assert commits and commits_of(founder) == commits
    facts = group.read("model/geo_diloco.json")
    assert facts["final"]
    assert facts["commit"] == len(commits)
    record = group.read("owner/geo_diloco/groups/lab/group.json")
    (member,) = record["members"].values()
    assert member["is_trusted"]
    assert sum(member["run_tokens"].values()) > 0
    assert not record["awaited"]
    assert "Traceback" not in output + group.log("member")
