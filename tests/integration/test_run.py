"""Whole runs with real processes on loopback: they train, agree bit for bit, lose no token, leave nothing behind."""

from __future__ import annotations

import json
import shutil
import signal
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from geo_diloco.errors import RunDirError
from geo_diloco.node import replay
from geo_diloco.numerics.outer import outer_update
from geo_diloco.protocol.messages import Commit
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.signed import Signed, open_entry, seal_entry
from tests.support.process_run import Run, check_agreement, check_nothing_left, check_tapes
from tests.support.process_run import run as run
from tests.support.waiting import LIMIT_S

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900), pytest.mark.paced]


@pytest.mark.slow
def test_learners_leave_and_come_back_train_agree_and_leave_nothing_behind(run: Run) -> None:
    run.start_founder()
    run.start_learner(1)
    run.wait(lambda: run.status()["commits"] >= 2, "the first commits")
    run.learners[1].send_signal(signal.SIGINT)
    run.wait_ended()
    assert run.learners[1].returncode == 0
    run.wait(lambda: not any(learner["connected"] for learner in run.wait_status()["learners"]), "the goodbye")
    run.start_learner(1)
    run.start_learner(2)
    run.finish()
    assert [learner.returncode for learner in run.learners.values()] == [0, 0]
    run.wait(lambda: len(run.status().get("heldout", ())) >= 2, "the final loss")
    status = run.wait_status()
    run.founder.send_signal(signal.SIGTERM)
    assert run.founder.wait(LIMIT_S) == 0
    assert status["finished"] and status["commits"] >= 14
    assert status["heldout"][-1][1] < status["heldout"][0][1]
    check_agreement(run)
    check_tapes(run)
    check_nothing_left(run)


@pytest.fixture(scope="module")
def killed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Run]:
    """A run that is over, of which a learner and then the founder were killed and came back."""
    run = Run(tmp_path_factory.mktemp("killed"), num_commits=10_000)  # until `finish`
    try:
        run.start_founder("--keep-contributions")
        run.start_learner(1)
        run.start_learner(2)
        run.wait(lambda: run.status()["commits"] >= 3, "the first commits")
        run.wait_training(1)
        run.learners[1].kill()
        run.learners[1].wait()
        run.start_learner(1)
        run.wait(lambda: run.status()["commits"] >= 6, "commits without the killed learner")
        run.founder.kill()
        run.founder.wait()
        run.start_founder("--keep-contributions")
        run.wait(lambda: sum(each["connected"] for each in run.status()["learners"]) == 2, "both learners to return")
        run.finish()
        run.founder.send_signal(signal.SIGINT)
        assert run.founder.wait(LIMIT_S) == 0
        yield run
    finally:
        run.close()


@pytest.mark.slow
@pytest.mark.xdist_group("killed")
def test_killed_processes_come_back_from_their_own_disks_and_the_books_still_balance(killed: Run) -> None:
    assert [learner.returncode for learner in killed.learners.values()] == [0, 0]
    terms = [entry.header.term for entry in killed.entries() if isinstance(entry, Commit)]
    assert terms[0] < terms[-1]
    check_agreement(killed)
    check_tapes(killed)
    check_nothing_left(killed)


def with_another_weight(line: str, identity: Identity | None) -> str:
    """A commit's line with one weight changed; signed anew, if there is a key to do it with."""
    signed = Signed.from_line(line)
    commit = open_entry(signed)
    assert isinstance(commit, Commit)
    first, *others = commit.participants
    changed = replace(commit, participants=(replace(first, weight=first.weight * 0.99), *others))
    if identity is not None:
        return seal_entry(changed, identity).to_line()
    return replace(signed, body=seal_entry(changed, Identity.generate()).body).to_line()


@pytest.mark.slow
@pytest.mark.xdist_group("killed")
def test_merges_are_redone_bit_for_bit_and_every_change_is_named(
    killed: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What a syncer merged can be merged again from its folder; whatever was changed there is named."""
    folder = shutil.copytree(killed.root / "founder", tmp_path / "founder")
    commits = [entry for entry in killed.entries() if isinstance(entry, Commit)]
    tape = folder / "tape.jsonl"
    result = replay(tape)
    assert result.divergence is None and result.num_boots == 2
    # What was made before the kill may have got to the disk and not to the tape.
    assert len(commits) - 1 <= result.merges_redone <= len(commits) and result.merges_missing == 0
    assert result.updates_checked == len(commits)
    chain = folder / "chain.jsonl"
    lines = chain.read_text().splitlines()
    number = next(n for n, line in enumerate(lines) if json.loads(json.loads(line)["body"])["kind"] == "commit")
    first = commits[0]
    named = f"entry {first.header.seq} "

    # one byte of a contribution
    blob = folder / "blobs" / first.participants[0].contribution.digest
    kept = bytearray(blob.read_bytes())
    blob.write_bytes(bytes([*kept[:-1], kept[-1] ^ 1]))
    changed = replay(tape).divergence
    assert changed is not None and named in changed and "contribution" in changed

    # a contribution that is gone: said, and what builds on it with it, until the next start
    blob.unlink()
    without = replay(tape)
    assert without.divergence is None
    assert without.merges_missing > 0 and without.merges_redone > 0
    assert without.merges_missing + without.merges_redone == result.merges_redone
    blob.write_bytes(kept)

    # another arithmetic than the one that merged
    with monkeypatch.context() as patched:
        patched.setattr(
            "geo_diloco.numerics.outer.outer_update",
            lambda gradient, *of, **how: outer_update(gradient * 1.001, *of, **how),
        )
        changed = replay(tape).divergence
    assert changed is not None and f"{named}(" in changed and "merged again has update" in changed

    # one weight in the copy of the chain, by one who can't sign, and by one who can
    for identity in (None, Identity.load_or_create(folder / "key.pem")):
        forged = [*lines[:number], with_another_weight(lines[number], identity), *lines[number + 1 :]]
        chain.write_text("\n".join(forged) + "\n")
        if identity is None:
            with pytest.raises(RunDirError, match=f"line {number + 1}"):
                replay(tape)
        else:
            changed = replay(tape).divergence
            assert changed is not None and named in changed and "chain.jsonl" in changed
