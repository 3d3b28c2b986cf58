"""Which settings adapt, and what a plan may change."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from geo_diloco.config import manifest_from_toml
from geo_diloco.config.manifests import manifest_from_bytes
from geo_diloco.protocol.chain.plausibility import count
from geo_diloco.protocol.plan import PLANNED_CODEC, FleetPlan, planned_batch_size, rules_with_plan

TEXT = """
model = { factory = "a:b" }
data = { batch_size = 8 }
inner = { learning_rate = 0.001 }
adaptive = { batch_size = 8, learning_rate = 0.001, betas = [0.9, 0.95], interval_steps = 24 }
"""
PLAN = FleetPlan(
    batch_size=2,
    own_batches=(),
    learning_rate=0.002,
    betas=(0.5, 0.95),
    warmup_steps=1,
    interval_steps=6,
    interval_limit="budget",
    merge="mean",
    eta=0.9,
)


def test_a_plan_sets_only_the_settings_that_the_manifest_lists():
    manifest = manifest_from_toml(TEXT)
    rules = rules_with_plan(manifest.rules(), PLAN)
    assert rules.inner == replace(manifest.inner, learning_rate=0.002, betas=(0.5, 0.95))
    assert rules.sync == replace(manifest.sync, interval_steps=6)
    assert rules.outer == manifest.outer and planned_batch_size(rules, PLAN, "peer") == 2


def test_a_value_that_the_owner_edits_stays_fixed():
    edited = TEXT.replace("data = { batch_size = 8", "data = { batch_size = 4").replace("0.001 }", "0.0005 }")
    rules = rules_with_plan(manifest_from_toml(edited).rules(), PLAN)
    assert rules.adaptive.names() == ("betas", "interval_steps")
    assert rules.inner.learning_rate == 0.0005 and planned_batch_size(rules, PLAN, "peer") is None


def test_a_plan_makes_only_adaptive_codecs_sparse_and_keeps_the_sparser_choices():
    text = TEXT.replace("adaptive = {", 'adaptive = { codec_up = "int4", codec_down = "int4",')
    text += """
codec.down = { name = "int8" }
codec.up_choices = [{ name = "int8" }, { name = "sparse", density = 0.5 }, { name = "sparse", density = 0.125 }]
"""
    manifest = manifest_from_toml(text)
    assert rules_with_plan(manifest.rules(), PLAN).codec_up == manifest.codec_up
    rules = rules_with_plan(manifest.rules(), replace(PLAN, is_sparse_up=True, is_sparse_down=True))
    assert rules.codec_up == PLANNED_CODEC and rules.codec_down == manifest.codec_down
    assert [each.density for each in rules.codec_up_choices] == [0.125]


@pytest.mark.parametrize(("given", "used"), [(0, 1), (10**9, 8)])
def test_a_plan_out_of_range_is_limited(given, used):
    plan = replace(PLAN, batch_size=given, interval_steps=0)
    rules = rules_with_plan(manifest_from_toml(TEXT).rules(), plan)
    assert planned_batch_size(rules, plan, "peer") == used and rules.sync.interval_steps == 1


def test_only_an_adaptive_manifest_has_a_new_stored_form():
    manifest = replace(manifest_from_toml(TEXT), founder="a" * 64, nonce="b" * 32)
    fixed = replace(manifest, adaptive=None)
    assert manifest_from_bytes(manifest.canonical_bytes()) == manifest
    assert b"adaptive" not in fixed.canonical_bytes()


def test_planned_batches_weigh_by_their_tokens():
    taken = [(SimpleNamespace(tokens=10 * batch, tokens_unmerged=10 * batch, steps=10), 1.0) for batch in (100, 200)]
    small, large = count(taken, [None, None], (), spans=[10, 10], by_rate=True)
    assert large.weight == 2 * small.weight
