"""`init` sizes evaluation by time, and a step by Muon's cost."""

from dataclasses import replace

from geo_diloco.cli.fleet_text import evaluation_lines
from geo_diloco.learner.evaluation.cost import SLOW_S, evaluation_seconds
from geo_diloco.manifest import ModelSpec, RunManifest
from geo_diloco.planning.recipes.recipe import MUON_SHARE, Recipe, RecipeOptions, choose_settings, muon_operations
from tests.support.families import REAL_SIZES

LLAMA_1B = {
    "model_type": "llama",
    "hidden_size": 2048,
    "intermediate_size": 8192,
    "num_hidden_layers": 16,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
}


def gpu_recipe(parameters, tokens=10**11, **wishes):
    base = RunManifest(model=ModelSpec(config=LLAMA_1B))
    manifest = choose_settings(base, parameters, tokens, on_gpu=True, wishes=RecipeOptions(**wishes))
    return Recipe(manifest=manifest, parameters=parameters, corpus_bytes=0, corpus_tokens=tokens, on_gpu=True)


def test_evaluation_of_a_large_model_takes_a_minute_at_most():
    recipe = gpu_recipe(32 * 10**9, sequence_length=4096)
    assert evaluation_seconds(recipe.manifest, recipe.parameters, on_gpu=True) <= SLOW_S
    assert recipe.manifest.evaluation.every_seconds <= 600
    assert "measure it instead" in evaluation_lines(recipe)[1]


def test_muon_is_a_small_and_counted_share_of_a_step():
    recipe = gpu_recipe(1_240_000_000)
    manifest = recipe.manifest
    assert round(muon_operations(manifest.model) / 1e12) == 46
    assert manifest.rules().tokens_per_step == 65_536
    adamw = replace(recipe, manifest=replace(manifest, inner=replace(manifest.inner, optimizer="adamw")))
    assert 1 < recipe.guess_step_seconds() / adamw.guess_step_seconds() < 1 + 2 * MUON_SHARE


def test_the_gpus_of_a_site_share_muon_and_take_smaller_steps():
    base = RunManifest(model=ModelSpec(config=REAL_SIZES["Llama-3.1-8B"]))

    def step_tokens(gpus):
        wishes = RecipeOptions(gpus=gpus, tokens=160 * 10**9)
        return choose_settings(base, 8 * 10**9, 10**12, on_gpu=True, wishes=wishes).rules().tokens_per_step

    assert [step_tokens(gpus) for gpus in (None, 2, 16)] == [262_144, 131_072, 65_536]


def test_a_short_run_keeps_its_steps():
    assert gpu_recipe(1_240_000_000, tokens=3_000_000).manifest.rules().tokens_per_step == 8192
