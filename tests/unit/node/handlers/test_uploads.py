"""How a learner logs failed uploads and reports them to the core."""

from __future__ import annotations

import asyncio
import io
import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.errors import TransferError
from geo_diloco.manifest import Digest
from geo_diloco.node.handlers import learner
from geo_diloco.node.handlers.learner import LearnerHandler
from geo_diloco.protocol.effects import Upload
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.net.client import TransferRefused
from geo_diloco.runtime.transfer.sources import SyncerChangedError


def fake_driver(events, merged=()):
    async def wait_until(condition):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    core = SimpleNamespace(is_merged=merged.__contains__)
    return SimpleNamespace(feed=events.append, wait_until=wait_until, core=core)


def fake_context(log, folder):
    run_dir = SimpleNamespace(checkpoint=folder)
    return SimpleNamespace(log=log, loaded=None, run_dir=run_dir, checkpoints_max=3, spares_disk=False)


def test_an_upload_failure_is_logged_once_until_an_upload_succeeds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(learner, "Backoff", lambda: SimpleNamespace(wait=lambda: asyncio.sleep(0)))
    tries = 0

    async def upload(blob: BlobRef, *args: object, **more: object) -> int:
        nonlocal tries
        tries += 1
        if tries % 4:
            raise TransferError(
                f"PUT /v1/blobs/{blob.digest}/0 answers 507 disk full: {blob.size} bytes wanted", status=507
            )
        return 1

    async def upload_all() -> None:
        log = EventLog(tmp_path / "log.jsonl")
        ctx = fake_context(log, tmp_path)
        driver = fake_driver([])
        handler = LearnerHandler(ctx, driver, SimpleNamespace(upload=upload), None, lambda: 1)
        blobs = [BlobRef(Digest(f"{i:064x}"), 1000 + i) for i in range(4)]
        for pair in (blobs[:2], blobs[2:]):
            await asyncio.gather(*(handler._upload(Upload(blob, "")) for blob in pair))
        log.close()

    asyncio.run(upload_all())
    texts = [json.loads(line)["text"] for line in (tmp_path / "log.jsonl").read_text().splitlines()]
    assert tries == 16 and len(texts) == 4, texts


def test_an_upload_that_a_failover_cancels_leaves_no_warning(tmp_path: Path) -> None:
    """It would follow the line that says that the syncer is back."""
    stream = io.StringIO()

    async def run() -> None:
        ctx = fake_context(EventLog(stream=stream), tmp_path)
        LearnerHandler(ctx, fake_driver([]), None, None, lambda: 1)._log_upload_error(SyncerChangedError("cancelled"))

    asyncio.run(run())
    assert not stream.getvalue()


@pytest.mark.parametrize(
    ("method", "status", "cause"), [("HEAD", 404, "not_announced"), ("PUT", 404, ""), ("HEAD", 403, "")]
)
def test_a_refused_upload_reaches_the_core_with_its_cause(tmp_path: Path, method: str, status: int, cause: str) -> None:
    events = []

    async def upload(*args: object, **options: object) -> int:
        raise TransferRefused("refused", method=method, status=status)

    async def run() -> None:
        ctx = fake_context(EventLog(), tmp_path)
        handler = LearnerHandler(ctx, fake_driver(events), SimpleNamespace(upload=upload), None, lambda: 1)
        await handler._upload(Upload(BlobRef(Digest("0" * 64), 1), ""))

    asyncio.run(run())
    assert [event.cause for event in events] == [cause]


@pytest.mark.usefixtures("virtual_time")
def test_a_repeated_upload_ends_once_its_contribution_is_known_to_be_merged(tmp_path: Path) -> None:
    events, merged, blob = [], set(), BlobRef(Digest("0" * 64), 1)

    async def run() -> None:
        ctx = fake_context(EventLog(), tmp_path)
        sources = SimpleNamespace(upload=lambda *args, **options: asyncio.Event().wait())
        handler = LearnerHandler(ctx, fake_driver(events, merged), sources, None, lambda: 1)
        asyncio.get_running_loop().call_later(0.1, merged.add, blob)
        async with asyncio.timeout(0.2):
            await handler._upload(Upload(blob, ""))
        assert merged and len(asyncio.all_tasks()) == 1

    asyncio.run(run())
    assert [event.cause for event in events] == ["not_announced"]
