"""The garbage collector during the imports of `geo-diloco join`."""

import gc
import sys
from unittest.mock import Mock

import pytest

from geo_diloco.common import imports


@pytest.fixture
def freeze(monkeypatch):
    monkeypatch.setattr(imports, "_owns_collector", False)
    monkeypatch.setattr(gc, "freeze", Mock())
    return gc.freeze


def test_a_scripts_collector_is_left_alone(monkeypatch, freeze):
    with imports.lasting_imports():
        monkeypatch.setitem(sys.modules, "imported_by_the_test", sys)
        assert gc.isenabled()
    freeze.assert_not_called()


def test_a_command_pauses_collections_and_exempts_what_it_imported(monkeypatch, freeze):
    imports.own_collector()
    with imports.lasting_imports():
        with imports.lasting_imports():
            monkeypatch.setitem(sys.modules, "imported_by_the_test", sys)
        assert not gc.isenabled()
    assert gc.isenabled()
    freeze.assert_called_once()


def test_collections_resume_after_an_interruption_and_nothing_is_exempt_without_an_import(freeze):
    imports.own_collector()
    with pytest.raises(SystemExit), imports.lasting_imports():
        raise SystemExit
    assert gc.isenabled()
    freeze.assert_not_called()
