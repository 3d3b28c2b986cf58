"""Fields that 0.15.0 stored in disguise are read as plain ones, and keep their signatures and ids."""

import struct
from dataclasses import replace

import pytest

from geo_diloco.config import manifest_from_toml
from geo_diloco.config.manifests import manifest_from_bytes
from geo_diloco.manifest import Asset, run_id_from_bytes
from geo_diloco.planning.rules.sharing import manifest_plan
from geo_diloco.protocol.messages import EntryHeader, PlanChange
from geo_diloco.protocol.plan import OwnBatch, OwnStep
from geo_diloco.runtime.wire.credentials import Credential, Grant, issue_grant, token_key
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.signed import open_entry, seal_entry

OWNER = Identity.generate()
RUN = "1" * 40
FAST, RESTING = "a" * 64, "b" * 64
UNFOUNDED = manifest_from_toml("""
model = { pretrained = "some/model", from_scratch = true }
stop = { tokens = 5000 }
adaptive = { mu = 0.5, tokens = 5000 }
""")
FOUNDED = replace(UNFOUNDED, founder=OWNER.peer_id, nonce="cd" * 16)


def test_the_assets_that_marked_a_plan_become_fields_and_the_run_keeps_its_id():
    marks = tuple(Asset(name=name, digest="0" * 64, size=1) for name in ("plan/adaptive-budget", "plan/usual-fleet"))
    stored = replace(FOUNDED, assets=marks, adaptive=replace(FOUNDED.adaptive, tokens=None)).canonical_bytes()
    opened = manifest_from_bytes(stored)
    assert opened == replace(FOUNDED, assets=marks, plans_for_usual_fleet=True)
    assert (opened.canonical_bytes(), opened.run_id()) == (stored, run_id_from_bytes(stored))
    assert replace(opened, name="another").run_id() != opened.run_id()


@pytest.mark.parametrize("is_marked", [False, True])
def test_a_founded_run_plans_for_its_usual_fleet_only_if_it_says_so(is_marked):
    rules = manifest_from_bytes(replace(FOUNDED, plans_for_usual_fleet=is_marked).canonical_bytes()).rules()
    assert (rules.plans_for_usual_fleet, rules.adaptive.tokens) == (is_marked, 5000)


def test_a_learner_that_a_plan_listed_twice_keeps_its_step():
    usual = replace(manifest_plan(FOUNDED.rules()), batch_size=2, step_samples=256)
    stored = replace(usual, own_batches=(OwnBatch(FAST, 4), OwnBatch(FAST, 500), OwnBatch(RESTING, 0)))
    plain = replace(usual, own_batches=(OwnBatch(FAST, 4), OwnBatch(RESTING, 0)), own_steps=(OwnStep(FAST, 500),))
    header = EntryHeader(run=RUN, branch="", term=1, seq=3, prev="0" * 64)
    for plan in (stored, plain):
        opened = open_entry(seal_entry(PlanChange(header=header, plan=plan), OWNER)).plan
        assert opened == plain
        assert [opened.step_tokens_of(peer) for peer in (FAST, RESTING)] == [500, 256]


def is_authentic(secret, grant):
    sent = Credential.create(secret, grant, run=RUN, peer=FAST).to_string()
    return Credential.parse(sent).is_authentic(run=RUN, owner=OWNER.peer_id, peer=FAST)


def test_a_grant_with_its_limit_in_its_name_still_verifies():
    key = token_key("secret")
    terms = struct.pack(">BII", 1, 0, 0) + b"lab [machines: 12]"
    stored = bytes.fromhex(OWNER.sign(f"geo-diloco grant 1\n{RUN}\n{key}\n".encode() + terms)) + terms
    grant = Grant.from_bytes(key, stored)
    assert (grant.name, grant.machines, grant.to_bytes()) == ("lab", 12, stored)
    assert is_authentic("secret", grant)


@pytest.mark.parametrize("machines", [1, 256, 9999])
def test_a_new_grant_signs_its_limit_beside_a_name_of_full_length(machines):
    secret, grant = issue_grant(OWNER, RUN, role="learner", name="n" * 64, machines=machines)
    assert Grant.from_bytes(grant.key, grant.to_bytes()) == grant
    assert is_authentic(secret, grant)
    assert not is_authentic(secret, replace(grant, machines=0))
