"""The verdict of a fine-tune's report, and its words."""

import html

import pytest

from geo_diloco.cli.monitor.status_text import status_text
from geo_diloco.models.card import add_report
from geo_diloco.monitoring.report import report_lines, report_of
from geo_diloco.runtime.wire.samples import ExactScore, SamplesInfo
from tests.support.reports import finished_status

LABELS = {"is_narrow": True, "repeated_answers": 1.0, "has_adapter": True, "kept": 0}


def text_of(status):
    return "\n".join(report_lines(report_of(status)))


@pytest.mark.parametrize(
    ("losses", "more", "verdict", "advice"),
    [
        ([2.0, 1.0, 0.8, 0.7], {}, "good", ""),
        ([2.0, 0.010, 0.004, 0.012], {}, "good", ""),  # three times its lowest, and still tiny
        ([2.0, 1.0, 0.8, 0.7], {"known": 4, "kept": 0}, "good", ""),
        ([3.0, 2.9, 2.9, 2.9], {"is_chat": False}, "good", ""),
        ([3.0, 2.9, 2.9, 2.9], {"has_adapter": True}, "learned_little", "--learning-rate 0.001"),
        ([3.0, 2.9, 2.9, 2.9], {}, "learned_little", "--epochs 9"),  # all weights bear no higher rate
        ([4.3, 2.5, 1.7], {"repeated_answers": 1.0, "kept": 3}, "undertrained", "--epochs 9"),
        ([4.3, 2.5, 1.7], {"repeated_answers": 0.1}, "good", ""),
        ([2.0, 5.0, 4.0, 3.0], {}, "got_worse", "--learning-rate 4e-05"),
        ([2.0, 1.2, 1.0, 1.4], {}, "overfitted", "--epochs 2"),
        ([1.72, 0.8, 0.43, 0.55, 0.41, 0.38, 0.56], {}, "unstable", "--learning-rate 8e-05"),
        ([1.72, 0.8, 0.43, 0.55, 0.41, 0.38, 0.39], {}, "good", ""),
        ([2.0, 1.2, 1.35, 1.0, 1.2, 1.4, 1.6], {}, "overfitted", "--epochs 1.5"),  # far more than its spike
        ([2.0, 1.2, 1.6, 1.0, 1.4], {"training": 0.02}, "overfitted", "--epochs 2.2"),
        ([2.0, 1.8], {"training": 0.02}, "overfitted", "--epochs 1"),  # too short for a curve
        ([2.0, 0.1, 0.01, 0.001], {"kept": 3, "has_adapter": True}, "forgot", "export abababab --adapter-scale 0.5"),
        ([2.0, 0.1, 0.01, 0.001], {"kept": 3}, "forgot", "--learning-rate 6e-05"),
        ([4.0, 0.4, 0.2], LABELS | {"right": [0, 40, 62]}, "good", ""),
        ([4.0, 0.5, 0.3], LABELS | {"right": [0, 25, 41]}, "undertrained", "--epochs 9"),
        ([4.0, 0.4, 0.3], LABELS | {"right": [0, 25, 41], "training": 0.01}, "undertrained", "add more rows"),
        ([4.0, 0.4, 0.6], LABELS | {"right": [0, 60, 70], "training": 0.01}, "good", ""),
        ([4.0, 0.4, 0.6], LABELS | {"right": [0, 70, 60]}, "overfitted", "--epochs 1.5"),
        ([0.5, 0.4, 0.3], LABELS | {"right": [90, 70, 60]}, "got_worse", "--learning-rate 4e-05"),
        ([4.0, 3.0, 2.5], {"right": [0, 2, 3]}, "uncertain", "as in a conversation"),
        ([4.0, 0.1], {"right": [0, 99], "kept": 3, "has_adapter": True}, "forgot", "can lose most of your answers"),
        ([4.0, 0.1], LABELS | {"right": [0, 99], "continues_fine_tune": True}, "uncertain", "rows of both"),
    ],
)
def test_the_verdict_names_one_change(losses, more, verdict, advice):
    report = report_of(finished_status(losses, **more))
    assert report.verdict == verdict
    assert advice in report.advice
    assert bool(report.advice) == (verdict != "good")


@pytest.mark.parametrize(("answer", "has_doubt"), [("From nine to five.", True), ("From ten to", False)])
def test_a_model_that_gives_none_of_the_trained_answers_is_not_praised(answer, has_doubt):
    status = finished_status([2.8, 2.0, 1.17], repeated_answers=0.92)
    after = status.samples.after.model_copy(update={"answers": [answer]})
    samples = status.samples.model_copy(update={"expected": ["From ten to two."], "after": after})
    for shown in (samples, samples.without_rows()):
        assert ("--epochs 9" in report_of(status.model_copy(update={"samples": shown})).summary) == has_doubt


def test_a_classifiers_report_leads_with_its_answers_and_faults_nothing_that_it_was_taught():
    status = finished_status([4.0, 0.2, 0.3], right=[1, 55, 62], best_snapshot=(1, 0.2), **LABELS)
    figure = "62% of 100 held-out rows exactly right (95% interval: 52% to 71%), against 1% before training."
    text = text_of(status)
    assert text.startswith(f"The model gets {figure}")
    assert not [each for each in ("forgot", "no harm", "also in training rows", "--snapshot") if each in text]
    assert figure in status_text(status.model_dump() | {"finished": False})


def test_what_was_not_measured_is_not_called_harmless():
    assert "little or no harm" in report_of(finished_status([2.0, 1.0])).summary
    assert "was not measured" in report_of(finished_status([2.0, 1.0], known=4, kept=4)).summary


def test_the_report_counts_valid_json():
    after = {"commits": 1, "valid": [True, False, True]}
    assert "2 of 3 sampled answers are valid JSON." in text_of(finished_status([2.0, 1.0], form="json", after=after))


NAMES = {"owners_peers": ["founder", "own"], "members": {"a": "ada", "a2": "ada", "b": "bob", "c": "cy"}}
MEDIAN = "Where they differ, the median counts, or the worse of two."
ALL_PARTS = "the final loss, the final score and the final answers"


def witnessed(first, final, **changes):
    def witnesses(commit, peers):
        return {"commit": commit} | dict.fromkeys(("loss", "score", "answers"), peers.split())

    last = witnesses(1, final) | changes
    return finished_status([2.0, 1.0], first_witnesses=witnesses(0, first), last_witnesses=last, **NAMES)


@pytest.mark.parametrize(
    ("status", "sentences"),
    [
        (witnessed("founder", "own"), ["Measured by the owner's machine."]),
        (witnessed("a b own", "a b own"), ["Measured by member ada, member bob and the owner's machine.", MEDIAN]),
        (
            witnessed("founder", "a"),
            [
                "Measured by member ada. The model before training was measured by the owner's machine.",
                f"Nobody could check {ALL_PARTS}, which member ada alone decided.",
            ],
        ),
        (
            witnessed("a b", "a a2 b"),  # two of the three learners are one member's
            [
                "Measured by member ada and member bob.",
                MEDIAN,
                f"Nobody could check {ALL_PARTS}, which member ada alone decided.",
            ],
        ),
        (
            witnessed("0123456789", "a b c", score=["b"]),
            [
                "Measured by member ada, member bob and member cy.",
                "The model before training was measured by peer 01234567.",
                MEDIAN,
                "Nobody could check the final score, which member bob alone decided.",
                f"Nobody could check {ALL_PARTS.replace('final', 'initial')}, which peer 01234567 alone decided.",
            ],
        ),
        (finished_status([2.0, 1.0]), []),
        (
            finished_status([2.0, 1.0]).model_copy(update={"heldout_measured_by": ["x", "y", "z"]}),
            ["Measured by peer x, peer y and peer z.", MEDIAN, "Who gave the answers is not recorded."],
        ),
    ],
)
def test_the_report_says_who_measured_and_what_nobody_could_check(status, sentences):
    assert report_of(status).measured_by == " ".join(sentences)
    assert " ".join(sentences) in text_of(status)


def test_a_members_name_stays_text_in_the_card(tmp_path):
    name = "<b>[x](http://a.example)</b> `y`\n# z"
    report = report_of(finished_status([2.0, 1.0], last_witnesses={"commit": 1, "loss": ["a"]}, members={"a": name}))
    add_report(tmp_path, report.summary, report.facts, [], report.measured_by)
    line = (tmp_path / "README.md").read_text().splitlines()[-1]
    assert " ".join(name.split()) in html.unescape(line)
    assert not [each for each in ("<", "[", "`", "http:", "a.example") if each in line]


def test_a_long_run_keeps_its_first_its_highest_and_its_newest_scores():
    scores = [ExactScore(commit=commit, right=9 if commit == 7 else 1, rows=10) for commit in range(100)]
    assert [each.commit for each in SamplesInfo().with_scores(scores).scores] == [0, 7, *range(70, 100)]


def test_only_a_finished_run_with_a_first_and_a_final_loss_has_a_report():
    status = finished_status([2.0, 1.0, 0.5])
    for change in ({"finished": False}, {"samples": None}, {"curve": status.curve[1:]}, {"curve": status.curve[:-1]}):
        assert report_of(status.model_copy(update=change)) is None


def test_the_loss_of_the_base_stands_in_for_a_first_loss_that_was_never_recorded():
    status = finished_status([2.0, 1.0, 0.5], base_loss=2.0)
    report = report_of(status.model_copy(update={"curve": status.curve[1:]}))
    assert report.facts == report_of(status).facts
    assert report.verdict == "good"


def test_the_answers_of_an_earlier_end_are_not_shown_for_an_extended_run():
    status = finished_status([2.0, 1.0, 0.5])
    earlier = finished_status([2.0, 1.0], kept=0).samples
    text = text_of(status.model_copy(update={"samples": earlier}))
    assert "forgetting was not checked" in text
    assert "after Hello" not in text


def test_the_report_says_when_answers_repeat_and_when_a_snapshot_was_better():
    plain = text_of(finished_status([2.0, 1.0, 0.9], best_snapshot=(2, 0.9)))
    assert "No earlier snapshot was better" in plain
    assert "also in training rows" not in plain
    text = text_of(finished_status([2.0, 1.0, 1.05], best_snapshot=(1, 1.0), repeated_answers=0.75))
    assert "better, with 1.000: `geo-diloco export abababab --snapshot best" in text
    assert "75% of their answers are also in training rows" in text


def test_prompts_and_answers_stay_text_in_the_terminal_and_the_card(tmp_path):
    hostile = "\x1b[2J<img src=x> [link](https://example.com) | **bold**\n# title"
    status = finished_status([2.0, 1.0], text=hostile)
    shown = status_text(status.model_dump())
    assert "**bold**" in shown
    assert "\x1b" not in shown

    add_report(tmp_path, "Keep it.", [], [[hostile] * 4])
    row = (tmp_path / "README.md").read_text().splitlines()[-1]
    assert row.count("title") == 4
    assert row.count("|") == 5
    assert not [each for each in ("<img", "](", "https:", "**", "\x1b") if each in row]


@pytest.mark.parametrize(("right", "verdict"), [(4, "undertrained"), (5, "uncertain"), (8, "uncertain"), (9, "good")])
def test_a_verdict_on_ten_rows_says_so(right, verdict):
    scores = [{"commit": commit, "right": count, "rows": 10} for commit, count in enumerate((0, right))]
    report = report_of(finished_status([5.2, 0.05], scores=scores, **LABELS))
    assert (report.verdict, "--epochs 9" in report.advice) == (verdict, verdict != "good")
    assert report.summary.endswith("This rests on only 10 held-out answers.")


@pytest.mark.parametrize(("generated", "share", "verdict"), [([], 10, "undertrained"), ([True] * 32, 100, "good")])
def test_tool_calls_decide_by_their_values_if_they_were_generated(generated, share, verdict):
    scores = [{"commit": 1, "right": 55, "rows": 100, "calls": 50, "right_calls": 5}]
    after = {"commits": 1, "right_calls": generated}
    status = finished_status([5.2, 0.05], scores=scores, after=after, has_turns=True, **LABELS)
    assert report_of(status).verdict == verdict
    assert f"\n{share}% of {len(generated) or 50} held-out tool calls have the right name" in text_of(status)
