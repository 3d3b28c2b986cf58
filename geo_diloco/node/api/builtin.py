"""Take part in a run with the built-in training loop, as `geo-diloco join` and a group's members do."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from geo_diloco.common.observability import one_line
from geo_diloco.config import PeerConfig
from geo_diloco.errors import ModelError
from geo_diloco.learner.loop.builtin import train
from geo_diloco.manifest import RunManifest
from geo_diloco.node.api.fitting import PeerFitting
from geo_diloco.node.api.launch import open_peer
from geo_diloco.node.api.peer import Peer
from geo_diloco.runtime.wire.invite import Invite


class Participation(NamedTuple):
    is_finished: bool
    """Otherwise the learner was told to leave."""
    tokens_merged: int


def join_and_train(
    invite: Invite,
    config: PeerConfig,
    accept: Callable[[Peer], None],
    on_ready: Callable[[Peer], None],
    before_download: Callable[[RunManifest], None] = lambda manifest: None,
) -> Participation:
    """`before_download` may raise to refuse the run, and so may `accept`, before any data is read.

    `on_ready` is called before the first step.
    """

    def check(manifest: RunManifest, fitting: PeerFitting) -> None:
        fitting.is_built_in = True
        before_download(manifest)
        fitting.check_before_download(manifest)

    is_finished = False
    with open_peer(invite, config, check) as peer:
        accept(peer)
        peer.prepare(fit=True)
        try:
            train(peer, lambda: on_ready(peer))
        except RuntimeError as error:
            if peer.manifest.model.factory is None or peer.world_size > 1 or peer.status().get("step"):
                raise
            raise ModelError(
                f"this run's model fails on its first batch of tokens ({one_line(error)}); if it does not read "
                "text, train it from your own script with geo_diloco.join"
            ) from error
        is_finished = peer.control.leave_reason is None
    return Participation(is_finished, peer.control.work.tokens_merged)
