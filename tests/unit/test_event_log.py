"""The event log skips repeats and sanitizes the terminal output, while its file keeps the exact text."""

from __future__ import annotations

import io
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from geo_diloco.common.observability import EventLog
from geo_diloco.common.wording import text_of
from geo_diloco.protocol.effects import Note
from geo_diloco.protocol.reasons import Why
from geo_diloco.runtime.driver import Driver


def lines_of(stream: io.StringIO) -> list[str]:
    return stream.getvalue().splitlines()


def test_a_repeated_message_is_logged_again_after_forget() -> None:
    stream = io.StringIO()
    log = EventLog(stream=stream)
    for _ in range(2):
        log.note("syncer", "following ab")
    log.forget("syncer")
    log.forget("never heard of")
    log.note("syncer", "following ab")
    assert lines_of(stream) == ["syncer: following ab"] * 2


def test_the_line_that_resolves_a_shown_warning_is_shown_too() -> None:
    stream = io.StringIO()
    log = EventLog(stream=stream, level="warning")
    log.note("syncer", "connected", resolves=("link",))
    log.note("link a:1", "no syncer here", level="debug")
    log.note("disk", "full", level="warning")
    log.note("syncer", "connected quietly", resolves=("link",))
    for address in ("a:1", "b:1"):
        log.note(f"link {address}", "lost", level="warning")
        log.note("syncer", "connected again", resolves=("link",))
    log.note("syncer", "connected to another", resolves=("link",))
    again = "syncer: connected again"
    assert lines_of(stream) == ["disk: full", "link a:1: lost", again, "link b:1: lost", again]


def test_control_characters_do_not_reach_the_terminal(tmp_path: Path) -> None:
    stream = io.StringIO()
    EventLog(tmp_path / "log", stream=stream).note("learners", "\x1b[2Jbox\nforged: line trains here")
    assert lines_of(stream) == ["learners: ?[2Jbox?forged: line trains here"]
    assert json.loads((tmp_path / "log").read_text())["text"].startswith("\x1b")


def test_election_notes_are_hidden_once_the_run_is_finished() -> None:
    stream = io.StringIO()
    core: Any = SimpleNamespace(ledger=SimpleNamespace(finished=None))
    driver = Driver.__new__(Driver)
    driver.core, driver._log = core, EventLog(stream=stream)
    driver._note(Note("election", Why.LEASE_LOST(5_000)))
    core.ledger.finished = "3 minutes are over"
    driver._note(Note("election", Why.LEASE_LOST(6_000)))
    driver._note(Note("chain", Why.MERGING(), "error"))
    assert lines_of(stream) == [f"election: {text_of(Why.LEASE_LOST(5_000))}", f"chain: {text_of(Why.MERGING())}"]


def test_only_a_debug_stream_and_the_file_get_the_full_sentence(tmp_path: Path) -> None:
    for level, shown in (("info", "elected"), ("debug", "elected in term 2")):
        stream = io.StringIO()
        log = EventLog(tmp_path / level, level=level, stream=stream)
        log.note("election", "elected in term 2", brief="elected")
        log.close()
        assert lines_of(stream) == [f"election: {shown}"]
        assert json.loads((tmp_path / level).read_text())["text"] == "elected in term 2"


def test_a_founders_advice_names_its_folder() -> None:
    stream = io.StringIO()
    log = EventLog(stream=stream)
    log.owner_folder = "'a b'"
    log.note("loss", "run `geo-diloco rollback RUN_DIR`")
    assert lines_of(stream) == ["loss: run `geo-diloco rollback 'a b'`"]
