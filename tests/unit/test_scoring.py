"""The rules by which the report and `evaluate` score an answer."""

import pytest

from geo_diloco.common.scoring import form_of, is_exact, is_valid, share_interval, without_reasoning, word_overlap

CALL = '<tool_call>{"name": "tide", "arguments": {"port": "Hull"}}</tool_call>'


@pytest.mark.parametrize(
    ("answer", "expected", "is_right"),
    [
        (" refund\n", "refund", True),
        ("Refund", "refund", False),
        ('```json\n{"b": [1.0], "a": "\\u00e9"}\n```', '{"a":"é","b":[1]}', True),
        ('{"a": 1}', '{"a": true}', False),
        ("[2, 1]", "[1, 2]", False),
        ('{"a": 1} and more', '{"a": 1}', False),
        ('{"name": "tide", "parameters": {"port": "Hull"}}', CALL, True),
        ("<tool_call><function=tide><parameter=port>\nHull\n</parameter></function></tool_call>", CALL, True),
        (CALL * 2, CALL, False),
        pytest.param("[" * 100_000, "[]", False, id="deep"),
    ],
)
def test_exact_match(answer, expected, is_right):
    assert is_exact(answer, expected) is is_right


def test_forms_and_their_validity():
    assert [form_of(each) for each in ("7", "{}", CALL)] == ["text", "json", "tool_call"]
    assert [is_valid(each, "json") for each in ("[]", "[NaN]", "{")] == [True, False, False]


@pytest.mark.parametrize(
    ("answer", "expected", "overlap"),
    [
        ("Late, the tide!", "the tide late", 1),
        ("the the the", "the tide", 0.4),
        ("潮水来了", "潮水退了", 0.75),
        ("किताब", "कातिब", 0),
        ("", "tide", 0),
        ("?", "?", 1),
    ],
)
def test_word_overlap(answer, expected, overlap):
    assert word_overlap(answer, expected) == pytest.approx(overlap)


def test_reasoning_is_no_part_of_the_answer():
    assert without_reasoning("<think>\nhm\n</think>\n\nHull") == without_reasoning("hm</think>Hull") == "Hull"


def test_the_interval_is_wilson_s():
    assert share_interval(50, 100) == pytest.approx((0.4038, 0.5962), abs=1e-4)
