"""Rotated tapes and logs stay bounded, and give the same token balance as whole ones."""

from __future__ import annotations

import json
import threading
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from geo_diloco import tape
from geo_diloco.cli.replay import replay as replay_command
from geo_diloco.common import observability
from geo_diloco.common.rotation import closed_segments
from geo_diloco.manifest import CORE_REVISION, MonoMs
from geo_diloco.protocol.effects import PersistAccounts
from geo_diloco.protocol.events import ChainLoaded, Event, Resumed, Saved, StepDone, Tick
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.tape.writer import SEGMENTS_KEPT
from tests.support.protocol.chains import ChainBuilder
from tests.support.protocol.single import only
from tests.support.stored_runs import FIXTURES
from tests.support.tapes import boot, welcome

BUDGET = 70_000
STORED = FIXTURES / "release015"


def train(path: Path, budgets: Sequence[int | None], *, steps: int = 1500) -> tape.TokenSummary:
    """Run one process per budget. Each saves after ten steps and is killed later."""
    chain = ChainBuilder.opened()
    saves: list[PersistAccounts] = []
    for number, budget in enumerate(budgets):
        first = 10 * number
        events: list[Event] = [chain.snapshot(), ChainLoaded()]
        if saves:
            lost = tape.tokens_lost_after(path, first, 100 * first)
            assert lost == (steps - 10, 100 * (steps - 10))
            events.append(Resumed(first, 100 * first, saves[-1].accounts, *lost))
        done = [StepDone(step, 100 * step, 1000, 2.0, 100 * step) for step in range(first + 1, first + steps + 1)]
        events += [*welcome(chain), *done[:10], Saved(1, done[9].step, done[9].tokens), *done[10:]]
        core, writer = boot(number).fresh_core(), tape.TapeWriter(path, boot(number), bytes_kept=budget)
        for event in events:
            writer.event(event, MonoMs(0))
            effects = core.handle(event, MonoMs(0))
            saves += only(effects, PersistAccounts)
            writer.handled(core, event, effects)
        written = path.read_bytes()
        writer.close()
        path.write_bytes(written + b'{"kind":"event","t":0,"type":"StepDone","st')
    return tape.summarize_tokens([path], [event.entry for event in chain.events], chain.num_elements)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "tape.jsonl"


def test_rotation_bounds_the_tape_and_keeps_the_balance(path: Path) -> None:
    rotated = train(path, [BUDGET] * 3)
    assert sum(each.stat().st_size for each in path.parent.iterdir()) < 1.1 * BUDGET
    assert rotated.balances
    assert (rotated.trained, rotated.dropped) == (450_000, {"crashed": 298_000})
    assert rotated == train(path.with_stem("whole"), [None] * 3)
    assert not closed_segments(path.with_stem("whole"))


def test_a_large_tape_is_kept_and_counted(path: Path) -> None:
    train(path.with_stem("old"), [None, None])
    upgraded = train(path, [None, None, BUDGET, BUDGET])
    assert closed_segments(path)[1].read_bytes().startswith(path.with_stem("old").read_bytes())
    assert upgraded == train(path.with_stem("whole"), [None] * 4)


def test_replay_continues_across_segments(path: Path) -> None:
    train(path, [BUDGET], steps=300)
    train(path.with_stem("whole"), [None], steps=300)
    assert closed_segments(path)
    assert tape.replay(path) == tape.replay(path.with_stem("whole"))


def test_replay_says_what_it_could_not_check(path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    train(path, [BUDGET] * 3)
    result = tape.replay(path)
    held = sum(each.read_text().count('"kind":"event"') for each in path.parent.iterdir())
    assert (result.divergence, result.num_boots, result.gaps) == (None, 2, 2)
    assert result.num_events + result.events_not_replayed == held - 2  # two are torn
    replay_command(path)
    assert f"{result.events_not_replayed} later events" in capsys.readouterr().out
    newest = max(closed_segments(path).values())
    newest.write_text(newest.read_text().replace('"loss":2.0', '"loss":2.5', 1))
    assert str(tape.replay(path).divergence).startswith(newest.name)


def test_a_restart_parses_only_the_end(path: Path) -> None:
    train(path, [None], steps=20)
    path.write_bytes(b"not JSON\n" * 10 + path.read_bytes())
    assert tape.tokens_lost_after(path, 10, 1000) == (10, 1000)


def test_a_kill_during_rotation_loses_nothing(path: Path) -> None:
    train(path, [None], steps=20)
    before = tape.replay(path)
    path.rename(path.with_stem("tape.000001"))
    assert tape.replay(path) == before
    assert tape.tokens_lost_after(path, 10, 1000) == (10, 1000)


def test_a_reader_survives_rotation(path: Path) -> None:
    train(path, [BUDGET])
    expected, reader = list(tape.read_tape(path)), tape.read_tape(path)
    first = next(reader)
    writer = tape.TapeWriter(path, boot(1), bytes_kept=BUDGET)
    for _ in range(3000):
        writer.event(Tick(), MonoMs(0))
    writer.close()
    assert [first, *reader][: len(expected)] == expected


def test_a_real_learner_balances_after_rotation_and_compaction(path: Path) -> None:
    original, entries = STORED / "learner" / "tape.jsonl", read_entries(STORED / "founder" / "chain.jsonl")
    for part in tape.read_tape(original):
        part.boot = replace(part.boot, rules=replace(part.boot.rules, revision=CORE_REVISION))  # only as input
        core, writer = part.boot.fresh_core(), tape.TapeWriter(path, part.boot, bytes_kept=20_000)
        for record, effects in tape.replay_boot(part, core):
            writer.event(record.event, record.at)
            writer.handled(core, record.event, effects)
        writer.close()
    assert max(closed_segments(path)) > SEGMENTS_KEPT
    assert entries[0].kind == "found"
    sizes = entries[0].num_elements
    whole = tape.summarize_tokens([original], entries, sizes)
    assert whole.balances
    assert whole.merged > 0
    assert tape.summarize_tokens([path], entries, sizes) == whole
    first_commit = next(entry.header.seq for entry in entries if entry.kind == "commit")
    assert tape.summarize_tokens([path], entries[first_commit + 1 :], sizes) == whole
    without_work = [replace(entry, participants=()) if entry.kind == "commit" else entry for entry in entries]
    assert not tape.summarize_tokens([path], without_work, sizes).balances


@pytest.mark.parametrize("keep_history", [False, True])
def test_threads_share_a_rotating_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keep_history: bool) -> None:
    monkeypatch.setattr(observability, "LOG_SEGMENT_BYTES", 1000)
    log = observability.EventLog(tmp_path / "log.jsonl", keep_history=keep_history)

    def write(topic: str) -> None:
        for number in range(200):
            log.note(topic, str(number))

    threads = [threading.Thread(target=write, args=(topic,)) for topic in "abcd"]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    log.close()
    files = [[json.loads(line) for line in each.read_text().splitlines()] for each in sorted(tmp_path.iterdir())]
    assert (files[0][0]["text"], files[-1][-1]["text"]) == ("0", "199")
    if keep_history:
        assert [len(lines) for lines in files] == [800]
    else:
        assert [len(lines) < 20 for lines in files] == [True] * 4
