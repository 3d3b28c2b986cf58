"""An amendment names the peers that it would eject, and asks on a terminal."""

import io

import pytest

from geo_diloco.cli.options import confirmer
from geo_diloco.manifest import RunManifest
from geo_diloco.protocol.amendments import Changes
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.tools.admin.ejection import ejection_warning
from tests.support.stored_runs import stored_status

A, B, C = (letter * 64 for letter in "abc")
INTERVAL = Changes(interval_steps=8)
OLDER = [
    {"peer": A, "version": "0.1.0", "connected": True},
    {"peer": B, "version": "0.2.0", "connected": False},
    {"peer": C, "version": "0.5.0", "connected": True},
]


def warning(changes=INTERVAL, **fields):
    return ejection_warning(RunManifest(), RunStatus.parse({"older_peers": OLDER} | fields), changes)


def test_only_connected_peers_that_are_too_old_are_named():
    found = warning(learners=[{"peer": A, "host": "lab\x1b"}])
    assert "0.3.0 or newer" in found
    assert found.endswith("until they upgrade: aaaaaaaa (0.1.0 on lab?)")
    assert warning(older_peers=OLDER[1:]) == ""


def test_an_extension_also_names_peers_that_have_left():
    assert warning(finished=True).endswith("aaaaaaaa (0.1.0), bbbbbbbb (0.2.0)")


def test_a_change_that_needs_no_newer_release_ejects_nobody():
    assert warning(Changes(eta=0.5)) == ""
    assert warning(rules={"learning_rate": {"value": 0.1, "amended_at": 7}}, older_peers=None) == ""


@pytest.mark.parametrize(("num_old", "stalls"), [(1, False), (2, True)])
def test_the_loss_of_a_majority_is_announced(num_old, stalls):
    election = stored_status("release050")["election"]
    seats = [election["seat"] | {"peer": peer, "here": True} for peer in (A, B, C)]
    older = [{"peer": peer, "version": "0.1.0", "connected": True} for peer in (A, B)[:num_old]]
    found = warning(election=election | {"roster": [A, B, C], "electors": seats}, older_peers=older)
    assert ("would stall" in found) == stalls


def test_all_peers_are_named_if_the_syncer_does_not_report_their_releases():
    found = warning(older_peers=None, version="0.5.0", learners=[{"peer": A, "connected": True}, {"peer": B}])
    assert "The syncer has 0.5.0" in found
    assert found.endswith("on these: aaaaaaaa")
    assert warning(older_peers=None) == ""


@pytest.mark.parametrize(("is_terminal", "yes"), [(True, False), (True, True), (False, True)])
def test_a_terminal_is_asked_unless_the_answer_is_given(monkeypatch, capsys, is_terminal, yes):
    monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
    monkeypatch.setattr("geo_diloco.cli.options.has_terminal", lambda: is_terminal)
    assert confirmer("Go on?", lambda: None, yes=yes)("it ejects a peer") == yes
    assert capsys.readouterr().err.startswith("warning: it ejects a peer\n")
