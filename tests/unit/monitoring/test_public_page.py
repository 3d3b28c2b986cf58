"""The public page tells the truth about a run, and nothing else about its machines."""

import json
from dataclasses import replace

import pytest

from geo_diloco.cli.monitor.status_text import status_text
from geo_diloco.common.observability import printable
from geo_diloco.config import manifest_from_toml
from geo_diloco.errors import ManifestError
from geo_diloco.monitoring.public_page.render import page_files
from geo_diloco.monitoring.public_page.summary import CURVE_POINTS_MAX, summarize
from geo_diloco.node.folder.finished import mark_page
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.runtime.wire.published import is_end_of
from tests.support.public_status import ABOUT, INVITE, MARKUP, NEEDS, SECRETS, public_status


def summary_of(is_stopped=False, **changes):
    return summarize(public_status(**changes), invite=INVITE, parameters=10**9, now=0, is_stopped=is_stopped)


def test_it_shows_no_address_path_or_host_name():
    for changes in ({}, {"finished": True}, {"disk_full": "free some space for /srv/run"}):
        for text in page_files(summary_of(**changes)).values():
            assert not [each for each in SECRETS if each in text]


def test_names_stay_text():
    files = page_files(summary_of(name=MARKUP))
    assert "<img" not in files["index.html"] and "{{ 7*7 }}" in files["index.html"]
    assert json.loads(files["run.json"])["leaders"][1]["name"] == MARKUP


def test_it_shows_the_newest_scores_and_only_trusted_answers():
    answers = [{"texts": ["old"], "is_trusted": True}, {"texts": [MARKUP], "is_trusted": True}, {"texts": ["spam"]}]
    scores = [[0, {"quiz/acc": 0.25}], [9, {"bits_per_byte": 1.5, "quiz/acc": 0.625}]]
    files = page_files(summary_of(prompts=["Say"], answers=answers, scores=scores))
    assert json.loads(files["run.json"])["answers"] == [["Say", printable(MARKUP)]]
    page = files["index.html"]
    assert "quiz: accuracy</dt><dd>62.5%" in page and "<dd>1.500" in page and ">Say</h3>" in page
    assert "<img" not in page and "spam" not in page


def test_a_persons_machines_are_shown_once():
    summary = summary_of()
    assert (summary.machines_training, summary.people_training) == (300, 100)
    assert (summary.training[0].name, summary.training[0].machines) == ("Ash", 3)
    assert (summary.progress, summary.places, summary.waiting) == (0.37, 300, 42)
    assert len(summary.curve) == CURVE_POINTS_MAX and summary.curve[-1][0] == summary.tokens


@pytest.mark.parametrize(
    ("changes", "state", "title"),
    [
        ({}, "training", "Training"),
        ({"learners": []}, "waiting", "Waiting for volunteers"),
        ({"disk_full": "full"}, "paused", "Paused"),
        ({"is_stopped": True}, "paused", "Paused"),
        ({"finished": True}, "finished", "This run has ended"),
    ],
)
def test_it_says_how_the_run_stands(changes, state, title):
    summary = summary_of(**changes)
    files = page_files(summary)
    assert summary.state == state and f'<h2 id="state">{title}</h2>' in files["index.html"]
    assert is_end_of(summary.run, files["run.json"].encode()) == (state == "finished")
    assert (INVITE in files["index.html"]) == (state != "finished")
    assert (summary.seconds_left is not None) == (state == "training")


@pytest.mark.parametrize("curve", [[], [[1, 1, 0, 5.0]], [[1, 1, 0, 5.0], [2, 2, 9, 5.0], [3, 3, 20, float("nan")]]])
def test_a_run_that_has_hardly_begun_has_a_page(curve):
    files = page_files(summary_of(curve=curve, tokens_total=0, credit={}, schedule={}))
    assert "No work has been merged yet" in files["index.html"] and "NaN" not in files["run.json"]


def test_it_says_what_is_trained_and_what_a_volunteer_needs():
    timeline = [{"age_s": 15.0 * number} for number in range(9)]  # a sweep of four fragments each minute
    status = public_status(timeline=timeline, num_waiting=0)
    page = page_files(summarize(status, invite=INVITE, parameters=10**9, now=0, about=ABOUT, needs=NEEDS))["index.html"]
    for said in ("The garden club", "about gardening", ABOUT.data, ABOUT.license, ABOUT.link, ABOUT.model_url):
        assert said in page
    assert "more than 14 GB" in page and "about 6.0 GB an hour" in page and "none is free" in page
    assert "<img" not in page and "NAME" not in page


@pytest.mark.parametrize("module", ["", "mygpt"])
def test_it_says_that_a_factorys_code_is_needed(module):
    summary = summarize(public_status(), invite=INVITE, parameters=1, now=0, needs=replace(NEEDS, module=module))
    assert (f"the Python module <code>{module}</code>" in page_files(summary)["index.html"]) == bool(module)


@pytest.mark.parametrize("key", ["link", "model_url"])
def test_a_link_that_is_no_web_address_is_refused(key):
    assert getattr(manifest_from_toml(f'model.factory = "a:b"\nabout.{key} = "https://example.org/?a=1"').about, key)
    with pytest.raises(ManifestError, match="begins with https://"):
        manifest_from_toml(f'model.factory = "a:b"\nabout.{key} = "javascript:alert(1)"')


def test_the_owner_learns_of_a_page_that_has_missed_the_end(tmp_path):
    folder = RunDir(tmp_path)
    folder.key.touch()
    status = public_status(finished=True, from_folder=str(tmp_path), term=1, seq=9, progress=1.0, heldout=[]).to_json()
    mark_page(folder, is_open=True)
    assert f"run `geo-diloco start {tmp_path}`" in status_text(status)
    mark_page(folder, is_open=False)
    assert "public page" not in status_text(status)


@pytest.mark.parametrize(("tokens", "is_said"), [(1000, False), (5000, True)])
def test_an_old_measurement_is_marked(tokens, is_said):
    page = page_files(summary_of(curve=[[1, 1, 0, 7.0], [2, 2, 1000, 0.1]], tokens_total=tokens))["index.html"]
    assert ("last measured after 1k tokens" in page) == is_said
    assert "<span>-" not in page
