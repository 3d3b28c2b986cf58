"""Train one model on machines that are far apart. The names in `__all__` are public; everything else may change.

    with geo_diloco.join(invite) as peer:
        learner = peer.learner(model, inner_optimizer)
        for batch in peer.data():
            ...
            if learner.step(tokens=batch.numel(), loss=loss):
                break

Names are imported on first use, so importing this package or running `geo-diloco --help` does not load torch.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from geo_diloco.common.uncaught import extend_excepthook as _extend_excepthook
from geo_diloco.version import __version__ as __version__

if TYPE_CHECKING:
    from geo_diloco.config import PeerConfig, load_manifest
    from geo_diloco.errors import GeoDilocoError
    from geo_diloco.learner.step import Learner
    from geo_diloco.manifest import RunManifest
    from geo_diloco.models.builder import model_factory
    from geo_diloco.node import Peer, fetch_status, found, join
    from geo_diloco.runtime.wire.invite import Invite

__all__ = [
    "GeoDilocoError",
    "Invite",
    "Learner",
    "Peer",
    "PeerConfig",
    "RunManifest",
    "fetch_status",
    "found",
    "join",
    "load_manifest",
    "model_factory",
]

_HOMES = {
    "GeoDilocoError": "errors",
    "Invite": "runtime.wire.invite",
    "Learner": "learner.step",
    "Peer": "node",
    "PeerConfig": "config",
    "RunManifest": "manifest",
    "fetch_status": "node",
    "found": "node",
    "join": "node",
    "load_manifest": "config",
    "model_factory": "models.builder",
}


def __getattr__(name: str) -> object:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


_extend_excepthook()
