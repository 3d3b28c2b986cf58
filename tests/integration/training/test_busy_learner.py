"""A learner in a real run while its training thread or its disk is busy."""

from __future__ import annotations

import signal
import threading
import time
import weakref
from pathlib import Path
from typing import Any

import pytest
import torch

import geo_diloco
from geo_diloco.learner import executor
from geo_diloco.learner.checkpoint import store as checkpoint
from geo_diloco.learner.port import CatchUpOrder, Order
from geo_diloco.node import replay
from geo_diloco.node.api import session, signals
from geo_diloco.node.handlers.mailbox import Mailbox
from geo_diloco.node.roles import outbound
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.tape import summarize_tokens
from tests.support.node.busy_learner import invite as invite
from tests.support.node.busy_learner import make_learner, train_until
from tests.support.without_dht import without_dht as without_dht

pytestmark = pytest.mark.integration


@pytest.mark.slow
@pytest.mark.parametrize("background", [False, True])
def test_a_busy_learner_holds_one_theta_per_fragment_and_its_tokens_add_up(
    invite: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, background: bool
) -> None:
    if background:
        monkeypatch.setattr(executor, "BACKGROUND_ELEMENTS_MIN", 0)
    posted: list[tuple[Mailbox, weakref.ref[torch.Tensor]]] = []
    post = Mailbox.post

    def watch(mailbox: Mailbox, order: Order) -> None:
        post(mailbox, order)
        if isinstance(order, CatchUpOrder):
            posted.append((mailbox, weakref.ref(order.theta)))

    with (
        geo_diloco.join(invite, run_dir=tmp_path / "steady", pace_ms=10) as steady_peer,
        geo_diloco.join(invite, run_dir=tmp_path / "busy", pace_ms=10) as peer,
    ):
        steady, busy = make_learner(steady_peer), make_learner(peer)
        train_until(lambda: peer.status()["commits"] >= 6, steady, busy)
        monkeypatch.setattr(Mailbox, "post", watch)
        train_until(lambda: sum(box is busy._port for box, _ in posted) >= 14, steady)
        held = sum(theta() is not None for box, theta in posted if box is busy._port)
        assert held <= 3  # one may be being replaced just now
        commits, busy_at = peer.status()["commits"], busy.num_steps
        train_until(lambda: peer.status()["commits"] >= commits + 8, busy)
    chain = read_entries(tmp_path / "founder" / "chain.jsonl")
    tape = tmp_path / "busy" / "tape.jsonl"
    (balance,) = summarize_tokens([tape], chain, busy.replica.layout.num_elements).learners
    assert [fragment.missing for fragment in balance.fragments] == [0, 0]
    merged = [each for entry in chain if entry.kind == "commit" for each in entry.participants]
    assert any(each.peer == balance.peer and each.last_step > busy_at for each in merged)
    assert replay(tape).divergence is None


@pytest.mark.slow
def test_sigterm_waits_for_a_slow_disk(invite: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    publish, write = checkpoint._publish, checkpoint._write_draft
    events = []

    def watched_write(*args: Any) -> Path:
        events.append("begin")
        return write(*args)

    def slow_publish(draft: Path, extra: dict[str, Any], accounts: str) -> Path:
        if extra["step"] == 4:
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)  # a supervisor repeats it
        time.sleep(0.3)
        events.append("end")
        return publish(draft, extra, accounts)

    with geo_diloco.join(invite, run_dir=tmp_path / "learner", save_every_s=86400) as peer:
        learner = make_learner(peer)
        monkeypatch.setattr(checkpoint, "COPY_BYTES_MAX", 0)
        monkeypatch.setattr(checkpoint, "_write_draft", watched_write)
        monkeypatch.setattr(checkpoint, "_publish", slow_publish)
        monkeypatch.setattr(session, "LEAVE_S", 0.01)
        monkeypatch.setattr(outbound, "SAVE_NOTE_S", 0.01)
        monkeypatch.setattr(signals, "DUPLICATE_S", 0.0)
        train_until(lambda: learner.num_steps == 3, learner)
        learner.save()
        learner.save()
        signal.raise_signal(signal.SIGTERM)
        assert learner.should_stop() and learner.step(100)
    assert events == ["begin", "end"] * 3
    saved = checkpoint.load_learner(tmp_path / "learner" / "checkpoint")
    assert saved is not None and saved.step == 4
