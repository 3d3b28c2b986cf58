"""A stop signal ends a command, wherever its exception is raised."""

import sys
import weakref

import pytest

from geo_diloco.system.interrupts import lasting_interrupts


def fail(error):
    raise error


def in_callback(error):
    weakref.finalize(set(), fail, error)


def in_two_finalizers(error):
    class Doomed:
        def __del__(self):
            raise error

    [Doomed(), Doomed()].clear()


def in_class_body(error):
    class Field:
        def __set_name__(self, owner, name):
            raise error

    type("Model", (), {"field": Field()})


@pytest.mark.parametrize("place", [in_callback, in_two_finalizers, in_class_body])
@pytest.mark.parametrize("kind", [KeyboardInterrupt, SystemExit])
def test_a_stop_is_not_lost(place, kind):
    with pytest.raises(kind), lasting_interrupts():
        place(kind())
        pytest.fail("the command went on")
    assert sys.getprofile() is None


def test_other_errors_are_reported_as_usual(monkeypatch):
    reported = []
    monkeypatch.setattr(sys, "unraisablehook", reported.append)
    with pytest.raises(OSError), lasting_interrupts():
        in_callback(ValueError())
        fail(OSError())
    assert [each.exc_type for each in reported] == [ValueError]
