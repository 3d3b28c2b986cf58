"""`chat` and `evaluate` say why they do not run the export of a factory's model."""

import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.errors import ModelError
from geo_diloco.tools.answers.models import ChatOpener


def test_the_export_is_called_a_factorys_model(tmp_path):
    (tmp_path / "geo_diloco.json").write_text('{"factory": "mygpt:GPT"}')
    with pytest.raises(ModelError, match=r"built by a factory function.*README\.md"):
        ChatOpener("cpu", tmp_path, EventLog()).find(str(tmp_path), with_base=False)
