"""A run's description is bounded data."""

import json

import pytest

from geo_diloco.common.description import DESCRIPTION_BYTES_MAX, parse_description
from geo_diloco.errors import RemoteProtocolError, RunDirError
from geo_diloco.runtime.storage.description import DESCRIPTION_FILE, DescriptionStore

TOO_LARGE = json.dumps({"config": {"a": "x" * DESCRIPTION_BYTES_MAX}})
TOO_DEEP = '{"config": {"a": ' + "[" * 20 + "]" * 20 + "}}"


@pytest.mark.parametrize(
    "text", ["", "[]", '{"config": 1}', "[" * 100_000, TOO_LARGE, TOO_DEEP], ids=lambda text: text[:18]
)
def test_anything_else_is_refused(text):
    with pytest.raises(RemoteProtocolError):
        parse_description(text.encode())


def test_parts_of_later_releases_are_left_out():
    assert parse_description(b'{"config": {}, "later": {}}') == {"config": {}}


def test_a_learner_that_disagrees_adds_no_part(tmp_path):
    store = DescriptionStore(tmp_path)
    store.offer({"config": {"a": 1}}, "first", has_work=False)
    store.offer({"config": {"a": 2}, "tokenizer": {"b": 1}}, "second", has_work=False)
    store.offer({"config": {"a": 1}, "data": {"rows": 1}}, "third", has_work=False)
    store.offer({"config": {"a": 3}}, "first", has_work=False)
    assert DescriptionStore(tmp_path).parts == {"config": {"a": 1}, "data": {"rows": 1}}


def test_a_damaged_file_is_named(tmp_path):
    (tmp_path / DESCRIPTION_FILE).write_text("{")
    with pytest.raises(RunDirError, match=DESCRIPTION_FILE):
        DescriptionStore(tmp_path)
