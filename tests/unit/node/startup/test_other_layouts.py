"""A peer whose fragment layout differs from the run's gets an error that names the first difference."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from torch import nn

from geo_diloco.common.observability import EventLog
from geo_diloco.errors import LayoutError
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.startup.contacts import ContactBook
from geo_diloco.node.startup.join import JoinContext, check_same_layout
from geo_diloco.numerics.fragments import Layout, layout_from_module
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite
from tests.support.runtime.samples import RUN, RememberingPort, served

HERE = layout_from_module(nn.Linear(3, 4), num_fragments=1)
THERE = layout_from_module(nn.Linear(3, 5), num_fragments=1)


def refusal(tmp_path: Path, run: Layout, *, shown: bytes) -> str:
    """Return the error for layout HERE in a run with layout `run`, whose syncer serves `shown`."""

    async def go() -> None:
        async with served(BlobStore(tmp_path / "blobs"), RememberingPort(layout=shown)) as it:
            log, unused = EventLog(tmp_path / "log", level="error"), Any
            invite = Invite(run=RUN, bootstraps=("/ip4/127.0.0.1/tcp/1/p2p/Qm1",))
            join = JoinContext(
                invite,
                RunDir(tmp_path),
                Identity.generate(),
                log,
                unused,  # type: ignore[arg-type]
                TransferContext(it.session),
                ContactBook(RUN, log),
            )
            try:
                await check_same_layout(join, it.url, run.digest, run.num_elements, HERE)
            finally:
                log.close()

    with pytest.raises(LayoutError) as caught:
        asyncio.run(go())
    return str(caught.value)


def test_the_first_tensor_that_differs_is_named(tmp_path: Path) -> None:
    message = refusal(tmp_path, THERE, shown=THERE.to_json().encode())
    assert (
        "(here: this model; there: the run): tensor 'bias' has shape (4,) here and (5,) there; 16 parameters" in message
    )
    assert f"in 1 fragments (layout {HERE.digest[:12]}) here, 20 in 1 ({THERE.digest[:12]}) there" in message


@pytest.mark.parametrize("shown", [b"", HERE.to_json().encode()], ids=["nothing", "another"])
def test_layout_with_the_wrong_digest_is_not_used_in_the_message(shown: bytes, tmp_path: Path) -> None:
    message = refusal(tmp_path, THERE, shown=shown)
    assert "tensor" not in message
    assert "16 parameters" in message and "20 in 1" in message
    assert "the run's layout could not be fetched for comparison" not in message


def test_identical_layout_is_accepted(tmp_path: Path) -> None:
    with pytest.raises(pytest.fail.Exception, match="DID NOT RAISE"):
        refusal(tmp_path, HERE, shown=b"")
