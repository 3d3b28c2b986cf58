"""Peers are called by their names, unless those could mislead."""

import io

import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.common.peer_names import PeerNames, machine_of_invite, on_machine
from geo_diloco.errors import ConfigError
from geo_diloco.node.handlers.names import NAMES_FILE, OTHERS_MAX, NameBook
from geo_diloco.protocol.messages import NamedPeer

A, B, C = (letter * 64 for letter in "abc")


def book_of(*peers):
    book = NameBook()
    book.learn(map(NamedPeer._make, peers))
    return book


def test_a_sites_learner_and_standby_share_its_name():
    book = book_of((A, "north", True), (B, "north (2 x cuda), paced to 5 ms a step", False))
    assert book.current().in_text("aaaaaaaa serves bbbbbbbb and cccccccc.") == "north serves north and cccccccc."


@pytest.mark.parametrize(("first", "second"), [("north", "north"), ("south", "aaaaaaaa")])
def test_a_name_that_could_be_anothers_keeps_the_id_once(first, second):
    book = book_of((A, first, True), (B, second, True))
    assert book.current().in_text("bbbbbbbb") == f"{second} (bbbbbbbb)"
    assert PeerNames({B: "north (bbbbbbbb)"}, {}).in_text("north (bbbbbbbb)") == "north (bbbbbbbb)"


def test_a_name_that_two_machines_share_is_refused_with_their_ids():
    names = book_of((A, "ada (cpu)", False), (B, "ada (cpu)", False), (C, "bea", False)).current()
    with pytest.raises(ConfigError, match=r"matches 2 machines.*ada \(aaaaaaaa\), ada \(bbbbbbbb\)$"):
        names.find("ada", [A, B, C])
    assert names.find("ada", [B, C]) == [B]


def test_commands_paths_and_longer_ids_stay_as_they_are():
    text = f"`geo-diloco pardon RUN aaaaaaaa` in runs/aaaaaaaa at relay:1/{A[:32]}"
    assert book_of((A, "north", False)).current().in_text(text) == text


def test_a_name_cannot_add_a_command_or_control_the_terminal():
    assert book_of((A, "`rm`\x1b[2J", True)).current().in_text("aaaaaaaa") == "'rm'?[2J"


def test_the_console_has_the_name_and_the_file_the_id(tmp_path):
    console = io.StringIO()
    log = EventLog(tmp_path / "log.jsonl", stream=console)
    log.with_names = book_of((A, "north", True)).current().in_text
    log.note("syncer", "aaaaaaaa is the syncer")
    log.close()
    assert console.getvalue() == "syncer: north is the syncer\n"
    assert "aaaaaaaa is the syncer" in (tmp_path / "log.jsonl").read_text()


def test_a_crowd_is_bounded_and_displaces_no_server():
    book = book_of((A, "north", True), *((f"{n:064x}", f"box{n}", False) for n in range(2 * OTHERS_MAX)))
    assert len(book.current().labels) == OTHERS_MAX + 1
    assert book.shared([C]) == (NamedPeer(A, "north", True),)


@pytest.mark.parametrize("damage", [None, "{", "[1]", '[["a"]]'])
def test_names_outlast_a_restart_unless_their_file_is_damaged(tmp_path, damage):
    first = NameBook()
    first.keep_in(tmp_path)
    first.learn([NamedPeer(A, "north", True)])
    if damage:
        (tmp_path / NAMES_FILE).write_text(damage)
    second = NameBook()
    second.keep_in(tmp_path)
    assert second.current().labels == ({} if damage else {A: "north"})


MEMBER = "d" * 64


def site_and_stranger(name="south"):
    """A and B are the standby and the learner of one member, and C is another machine."""
    return book_of(
        (A, on_machine("north", MEMBER), True), (B, on_machine("north (cpu)", MEMBER), False), (C, name, False)
    )


def test_a_machines_peers_have_one_id_in_texts_and_commands():
    text = site_and_stranger().current().in_text("aaaaaaaa, bbbbbbbb: `pardon RUN bbbbbbbb`", keeps_ids=True)
    assert text == "north (dddddddd), north (dddddddd): `pardon RUN dddddddd`"


def test_the_learners_of_one_machine_do_not_make_its_name_ambiguous():
    names = book_of(*((peer, on_machine("north", MEMBER), False) for peer in (A, B))).current()
    assert names.labels == {A: "north", B: "north"}


def test_another_peer_learns_the_machine_ids_from_the_shared_names():
    assert book_of(*site_and_stranger().shared([B])).current().machines == dict.fromkeys((A, B), MEMBER[:32])


@pytest.mark.parametrize(
    ("wanted", "found"),
    [("north", [A, B]), ("dddddddd", [A, B]), (MEMBER, [A, B]), ("aaaa", [A]), (B, [B]), ("south", [C])],
)
def test_a_command_takes_a_name_a_machines_id_or_a_peers_own(wanted, found):
    assert site_and_stranger().current().find(wanted, [A, B, C]) == found


@pytest.mark.parametrize("wanted", ["", "west", "eeeeeeee", "north"])
def test_an_unknown_or_shared_name_is_refused_with_the_choices(wanted):
    names = book_of((A, on_machine("north", MEMBER), True), (C, "north", False)).current()
    with pytest.raises(ConfigError, match=r"north \(dddddddd\), north \(cccccccc\)"):
        names.find(wanted, [A, C])


def test_a_peer_cannot_take_anothers_id_as_its_name():
    assert site_and_stranger("dddddddd").current().find("dddddddd", [A, B, C]) == [A, B]


def test_only_a_groups_invites_name_a_machine():
    assert machine_of_invite(f"standby-{MEMBER[:32]}-0123abcd") == MEMBER[:32]
    assert not machine_of_invite("member-alice")
