"""Peers are called by their names, unless those could mislead."""

import io

import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.common.peer_names import with_names
from geo_diloco.node.handlers.names import NAMES_FILE, OTHERS_MAX, NameBook
from geo_diloco.protocol.messages import NamedPeer

A, B, C = (letter * 64 for letter in "abc")


def book_of(*peers):
    book = NameBook()
    book.learn(map(NamedPeer._make, peers))
    return book


def test_a_sites_learner_and_standby_share_its_name():
    book = book_of((A, "north", True), (B, "north (2 x cuda), paced to 5 ms a step", False))
    assert book.in_text("aaaaaaaa serves bbbbbbbb and cccccccc.") == "north serves north and cccccccc."


@pytest.mark.parametrize(("first", "second"), [("north", "north"), ("south", "aaaaaaaa")])
def test_a_name_that_could_be_anothers_keeps_the_id_once(first, second):
    book = book_of((A, first, True), (B, second, True))
    assert book.in_text("bbbbbbbb") == f"{second} (bbbbbbbb)"
    assert with_names("north (bbbbbbbb)", {B: "north (bbbbbbbb)"}) == "north (bbbbbbbb)"


def test_commands_paths_and_longer_ids_stay_as_they_are():
    text = f"`geo-diloco pardon RUN aaaaaaaa` in runs/aaaaaaaa at relay:1/{A[:32]}"
    assert book_of((A, "north", False)).in_text(text) == text


def test_a_name_cannot_add_a_command_or_control_the_terminal():
    assert book_of((A, "`rm`\x1b[2J", True)).in_text("aaaaaaaa") == "'rm'?[2J"


def test_the_console_has_the_name_and_the_file_the_id(tmp_path):
    console = io.StringIO()
    log = EventLog(tmp_path / "log.jsonl", stream=console)
    log.with_names = book_of((A, "north", True)).in_text
    log.note("syncer", "aaaaaaaa is the syncer")
    log.close()
    assert console.getvalue() == "syncer: north is the syncer\n"
    assert "aaaaaaaa is the syncer" in (tmp_path / "log.jsonl").read_text()


def test_a_crowd_is_bounded_and_displaces_no_server():
    book = book_of((A, "north", True), *((f"{n:064x}", f"box{n}", False) for n in range(2 * OTHERS_MAX)))
    assert len(book.labels()) == OTHERS_MAX + 1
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
    assert second.labels() == ({} if damage else {A: "north"})
