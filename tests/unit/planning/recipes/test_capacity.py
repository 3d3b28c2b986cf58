"""Settings and servers for a fleet."""

import itertools
import math
from dataclasses import replace
from types import SimpleNamespace

import pytest

from geo_diloco.config import manifest_from_toml
from geo_diloco.manifest import LoraSpec, ModelSpec, RunManifest
from geo_diloco.planning.recipes import capacity
from geo_diloco.planning.recipes.capacity import MergeCost, ServerPlan, fit_servers, fit_uplink
from geo_diloco.planning.recipes.recipe import Recipe, RecipeOptions, choose_settings, to_toml

B, M = 10**9, 10**6


@pytest.fixture(autouse=True)
def _costs(monkeypatch):
    """Fix the costs that the expected values were calculated from, so that a new measurement breaks no test."""
    monkeypatch.setitem(capacity.MERGE_COSTS, "int4", MergeCost(3, 11, 6.5))
    monkeypatch.setitem(capacity.MERGE_COSTS, "sparse", MergeCost(39, 37, 7.4))


def start(size, learners, link, step_seconds, *, adapters=0, corpus=10**13, on_gpu=True, **wishes):
    model = ModelSpec(pretrained="some/model", lora=LoraSpec() if adapters else None)
    wishes = RecipeOptions(learners=learners, **wishes)
    manifest = choose_settings(RunManifest(model=model), size, corpus, on_gpu=on_gpu, wishes=wishes)
    trained, count = adapters or size, manifest.sync.num_fragments
    recipe = Recipe(
        manifest=manifest, parameters=trained, corpus_bytes=0, corpus_tokens=corpus, on_gpu=on_gpu, learners=learners
    )
    layout = SimpleNamespace(num_fragments=count, num_elements=[trained // count] * count)
    return ServerPlan(recipe=recipe, layout=layout, step_seconds=step_seconds, link_mbit=link)


def chosen(plan):
    return plan.servers, plan.recipe.manifest.codec_up.name, plan.recipe.manifest.sync.interval_steps


def test_the_load_of_one_and_of_four_servers():
    one = start(B, 50, 1000, 1.6)
    stream, commits = 3700 / 153.6, 66 * 8 * 50 * 24 / 153.6 / M
    assert (one.load().ingress_mbit, one.load().egress_mbit) == pytest.approx((50 * stream, 50 * (stream + commits)))
    assert one.load().processor == pytest.approx(50 * 3.7 / 8 * (4.6 + 3.3) / 153.6, rel=0.01)  # the event loop
    four = replace(one, servers=4).load()
    assert (four.ingress_mbit, four.egress_mbit) == pytest.approx((13.25 * stream, 53 * (stream / 4 + commits)))
    six, seven = (replace(one, servers=count).load() for count in (6, 7))
    assert six.ingress_mbit == seven.ingress_mbit  # the busiest server has 4 of the 24 fragments either way


def test_fifty_volunteers_with_a_billion_parameters_need_the_sparse_codec_or_three_servers():
    plan = start(B, 50, 700, 1.6)
    assert chosen(plan) == (1, "int4", 96)
    assert [replace(plan, servers=count).fits() for count in (1, 2, 3)] == [False, False, True]
    assert chosen(fit_servers(plan)) == (1, "sparse", 96)
    thin = replace(plan, recipe=fit_uplink(plan.recipe, 14, 1.6))
    assert fit_servers(thin).recipe == fit_servers(plan).recipe
    assert fit_servers(thin).load().egress_mbit == pytest.approx(300, rel=0.05)


def test_six_datacentres_with_eight_billion_parameters_are_limited_by_the_processor():
    plan = start(8 * B, 6, 2800, 1.4)
    assert plan.load().ingress_mbit == pytest.approx(925 / 0.7) and plan.bottleneck()[0] == "processor"
    assert chosen(fit_servers(plan)) == (2, "sparse", 96) and fit_servers(plan).fits()


def test_a_thousand_learners_do_not_fit_on_eight_servers():
    plan = fit_servers(start(135 * M, 1000, 1000, 0.22))
    assert chosen(plan) == (8, "sparse", 96) and not plan.fits() and plan.bottleneck()[0] == "egress"
    count = plan.most_learners()
    assert plan.with_learners(count).fits() and not plan.with_learners(count + 1).fits()
    assert plan.joining_seconds() == pytest.approx(540)
    manifest = plan.recipe.manifest
    seeded = replace(manifest, model=replace(manifest.model, from_scratch=True))
    assert replace(plan, recipe=replace(plan.recipe, manifest=seeded)).joining_seconds() == 0


def test_four_learners_with_lora_change_nothing():
    plan = start(140 * M, 4, 100, 0.15, adapters=5 * M)
    assert fit_servers(plan) == plan and chosen(plan) == (1, "int4", 96)
    assert len(plan.recipe.manifest.codec_up_choices) == 6


def test_lora_gets_more_servers_instead_of_the_sparse_codec():
    assert chosen(fit_servers(start(140 * M, 40, 35, 0.15, adapters=5 * M))) == (3, "int4", 96)


def test_a_slower_link_raises_the_interval_then_changes_the_codec_then_adds_servers():
    links = [each / 1.4 for each in (400, 250, 100, 30, 15)]
    plans = [chosen(fit_servers(start(135 * M, 8, link, 1.0, on_gpu=False))) for link in links]
    assert plans == [(1, "int4", 24), (1, "int4", 32), (1, "sparse", 24), (1, "sparse", 69), (2, "sparse", 78)]


def test_fallbacks_that_would_overload_the_servers_are_left_out():
    plan = fit_servers(start(B, 16, 1000, 1.6 / 1.4))
    assert chosen(plan) == (1, "int4", 96)
    assert [1 / each.density for each in plan.recipe.manifest.codec_up_choices] == [4, 8, 16, 32, 64]


def test_the_budget_grows_with_the_fleet_up_to_the_corpus():
    alone, fleet = (start(135 * M, learners, 1000, 0.22).recipe for learners in (1, 1000))
    assert alone.manifest.stop == start(135 * M, 50, 1000, 0.22).recipe.manifest.stop
    assert fleet.steps_per_learner == pytest.approx(1200, rel=0.01)
    short = start(135 * M, 1000, 1000, 0.22, corpus=2 * B).recipe
    assert short.manifest.stop.tokens == 2 * B and short.steps_per_learner == 244
    assert start(135 * M, 1000, 1000, 0.22, corpus=B, epochs=3).recipe.manifest.stop.tokens == 3 * B
    assert start(135 * M, 100, 1000, 0.22, corpus=M, own_data=True).recipe.manifest.stop.tokens == 100 * M


def test_every_plan_is_a_valid_manifest_within_the_studied_range():
    for size, learners, link, corpus in itertools.product((M, 8 * B), (1, 30, 10_000), (1, math.inf), (10**4, 10**12)):
        plan = fit_servers(start(size, learners, link, 1.0, corpus=corpus, on_gpu=False))
        assert manifest_from_toml(to_toml(plan.recipe)).rules() == plan.recipe.adaptive_manifest().rules()
        assert plan.recipe.manifest.sync.interval_steps <= 96 and plan.servers <= min(8, plan.layout.num_fragments)
