"""An export says how its model was made, keeps the earlier stages and their people, and gives no path away."""

import csv
import html
import json
from dataclasses import replace

import pytest
from huggingface_hub import ModelCard

from geo_diloco.config import manifest_from_toml
from geo_diloco.config.manifest_toml import publishable_toml
from geo_diloco.errors import ModelError
from geo_diloco.manifest import AboutSpec, ModelSpec
from geo_diloco.models.card import model_card
from geo_diloco.models.stages import STAGES_FILE, Stage, earlier_stages, everybody_in, store_stages, write_stages
from geo_diloco.node import export
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.node.handlers.answers import is_fine_tuned_export
from tests.support.stored_runs import copy_run

PRIVATE = """
model.pretrained = "/srv/ada/models/base"
data.source = "https://files.example/team/notes.jsonl?signature=hunter2"
data.tokenizer = 'C:\\\\Users\\\\ada\\\\tokenizer'
data.keep_rows = ["patient=Lovelace"]
evaluation.choices = ["/srv/ada/quiz.jsonl"]
evaluation.prompts = ["Who is Lovelace?"]
"""


def test_a_later_stage_keeps_the_earlier_one_and_its_people(tmp_path):
    founder = copy_run("release015/public", tmp_path) / "founder"
    first = export(founder, tmp_path / "first")
    manifest = read_manifest(RunDir(founder))
    assert manifest_from_toml((first / "manifest.toml").read_text()).inner == manifest.inner
    card = (first / "README.md").read_text()
    assert f"| Size | {json.loads((first / 'geo_diloco.json').read_text())['parameters']:,} parameters |" in card
    assert "from scratch" in card and "## Stages" not in card

    (stage,) = json.loads((first / STAGES_FILE).read_text())
    people = [["0" * 12, "Only at first", 10**6, 1], stage["people"][0]]
    (first / STAGES_FILE).write_text(json.dumps([stage | {"name": "<b>first", "people": people}]))
    store_stages(ModelSpec(pretrained=str(first)), founder / "assets", is_open=True)
    second = export(founder, tmp_path / "second")
    card = (second / "README.md").read_text()
    assert "<b>first" in html.unescape(card) and "<b>" not in card and "| Only at first |" in card
    with (second / "contributors.csv").open() as file:
        tokens = {row["id"]: int(row["tokens"]) for row in csv.DictReader(file)}
    assert tokens[people[1][0]] == 2 * people[1][2] and len(tokens) == 3
    assert len(json.loads((second / STAGES_FILE).read_text())) == 2


def test_a_name_that_is_hidden_in_a_later_stage_stays_hidden():
    stage = Stage(name="", run="", method="", amount="", data="", people=[("ab", "Rude", 5, 1)])
    assert everybody_in([stage.people, [("ab", "", 2, 1)]]) == [("ab", "", 7, 1)]


def test_a_damaged_record_is_refused_before_the_run_starts(tmp_path):
    (tmp_path / STAGES_FILE).write_text('[{"name": 1}]')
    with pytest.raises(ModelError, match="remove the file"):
        store_stages(ModelSpec(pretrained=str(tmp_path)), tmp_path / "assets", is_open=False)


def test_the_manifest_has_no_path_and_nothing_of_a_private_corpus():
    manifest = manifest_from_toml(PRIVATE)
    text = publishable_toml(manifest, is_open=False)
    assert not [each for each in ("ada", "example", "hunter2", "Lovelace") if each in text.replace("adamw", "")]
    assert manifest_from_toml(text).data.source == "PATH"
    shared = manifest_from_toml(publishable_toml(manifest, is_open=True))
    assert (shared.data.keep_rows, shared.model.pretrained) == (manifest.data.keep_rows, "base")
    assert shared.evaluation.choices == ("quiz.jsonl",)


def test_the_card_has_what_the_owner_has_said(tmp_path):
    about = AboutSpec(description="For gardeners.", owner="The club", data="Old books", license="apache-2.0")
    manifest = replace(manifest_from_toml('model.config = { model_type = "llama", hidden_size = 64 }'), about=about)
    card = ModelCard(model_card(manifest, tmp_path, None, {"training_seconds": 7200}))
    assert card.data.license == "apache-2.0"
    for said in ("For gardeners.", "| The club |", "| Old books |", "llama, width 64", "AdamW", "| Duration | 2"):
        assert said in card.text


@pytest.mark.parametrize(("facts", "is_tuned"), [({}, True), ({"trained_context": 128}, False)])
def test_a_pretrained_model_with_a_chat_template_is_no_fine_tune(tmp_path, facts, is_tuned):
    (tmp_path / "chat_template.jinja").touch()
    (tmp_path / "geo_diloco.json").write_text(json.dumps(facts))
    assert is_fine_tuned_export(tmp_path) == is_tuned


@pytest.mark.parametrize(("is_open", "name"), [(True, ""), (False, "Ada")])
def test_an_open_run_does_not_publish_the_names_of_a_private_stage(tmp_path, is_open, name):
    write_stages(tmp_path, [Stage(name="", run="", method="", amount="", data="", people=[("ab", "Ada", 5, 1)])])
    store_stages(ModelSpec(pretrained=str(tmp_path)), tmp_path / "assets", is_open=is_open)
    assert earlier_stages(tmp_path / "assets")[0].people == [("ab", name, 5, 1)]
