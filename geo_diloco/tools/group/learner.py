"""The program that trains one run for a member, or for `finetune`. Its memory returns to the system when it ends.

Its standard input has a line of settings, then a line with the invite, and then one that lets training begin. The end
of that input makes it leave. It answers with lines of JSON, which `process.py` reads. With the argument `describe`, it
only reports its device.
"""

from __future__ import annotations

import _thread
import json
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, BinaryIO

from geo_diloco import errors
from geo_diloco.config import PeerConfig, peer_config_from
from geo_diloco.errors import ConfigError, ConsentError, GeoDilocoError, RunOverError
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.training.lifecycle.imports import lasting_imports, own_collector

if TYPE_CHECKING:
    from geo_diloco.manifest import RunManifest

Report = Callable[..., None]
POLL_S = 0.05


def main() -> None:
    orders, events = _take_standard_streams()

    def report(event: str, **fields: object) -> None:
        try:
            events.write(json.dumps({"event": event, **fields}).encode() + b"\n")
        except OSError:
            return  # the parent is gone, and the end of the input makes this process leave

    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    own_collector()
    config = peer_config_from(json.loads(orders.readline() or b"{}"))
    try:
        if sys.argv[1:] == ["describe"]:
            _describe(config, report)
        else:
            _train(config, orders, report)
    except RunOverError:
        report("ended", is_finished=True)
    except GeoDilocoError as error:
        kind = next(each for each in type(error).__mro__ if each.__module__ == errors.__name__)
        report("ended", kind=kind.__name__, problem=str(error))


def _take_standard_streams() -> tuple[BinaryIO, BinaryIO]:
    """Move the pipes out of the libraries' reach, which may print, and on Windows hang if another thread reads."""
    orders = os.fdopen(os.dup(0), "rb", buffering=0)
    events = os.fdopen(os.dup(1), "wb", buffering=0)
    with open(os.devnull, "rb") as nothing:
        os.dup2(nothing.fileno(), 0)
    os.dup2(2, 1)
    return orders, events


def _describe(config: PeerConfig, report: Report) -> None:
    from geo_diloco.node.machine.hardware import device_text, device_warning, pick_device

    device = pick_device(config.device)
    if warning := device_warning(config.device, device):
        print(warning, file=sys.stderr)
    report("device", name=device_text(device), has_gpu=device.type not in ("cpu", "mps"))


def _train(config: PeerConfig, orders: BinaryIO, report: Report) -> None:
    with lasting_imports():
        from geo_diloco.node import join
        from geo_diloco.node.folder.bases import keep_bases
        from geo_diloco.node.folder.rundir import RunDir
        from geo_diloco.training.loop.builtin import train
        from geo_diloco.training.models.base_weights import base_assets
        from geo_diloco.training.models.lora import import_libraries

        import_libraries()
    if not (line := orders.readline()):
        return
    order = json.loads(line)
    may_begin = threading.Event()
    threading.Thread(target=_follow, args=(orders, may_begin), name="orders", daemon=True).start()

    def wait_for_others() -> None:
        report("ready")
        while not (may_begin.wait(POLL_S) or peer.control.leave_reason or peer.finished):
            pass

    with join(_parsed(order["invite"]), config, run_dir=order["run_dir"]) as peer:
        _check_is_built_in(peer.manifest)
        if order["keeps_bases"]:
            keep_bases(RunDir(peer.run_dir), base_assets(peer.manifest))
        peer.prepare(fit=True)
        train(peer, wait_for_others)
        is_finished = peer.control.leave_reason is None
    report("ended", is_finished=is_finished, tokens=peer.control.work.tokens_merged)


def _parsed(text: str) -> Invite:
    """`join` would also take the name of a file or a variable, which the run's owner must not choose."""
    invite = Invite.parse(text)
    invite.check_role(trains=True)
    return invite


def _check_is_built_in(manifest: RunManifest) -> None:
    if manifest.script is not None or manifest.model.factory is not None:
        raise ConfigError("this run needs a script, and a member runs no code but geo-diloco's")
    if manifest.data.own is not None:
        raise ConfigError("this run trains on each learner's own files, and a member lends none")
    for key in _keys_with_local_paths(manifest):
        raise ConsentError(f"this run does not serve what its {key} names, and a member lends none of its files")


def _keys_with_local_paths(manifest: RunManifest) -> Iterator[str]:
    """Yield the keys that would have a learner look for files on its own machine.

    Only the founder reads `model.pretrained`, `model.lora.adapter`, `data.chat.template` and `data.test_source`.
    """
    from geo_diloco.training.data.sources import is_remote

    data = manifest.data
    for part in data.parts():
        if not (part.serve or part.source == "stdlib" or is_remote(part.source)):
            yield "data.mix" if data.mix else "data.source"
    serves_tokenizer = any(asset.name.startswith("tokenizer/") for asset in manifest.assets)
    if data.tokenizer != "bytes" and not serves_tokenizer:
        yield "data.tokenizer"
    if _names_backbone(manifest.model.config):
        yield "model.config"


def _names_backbone(config: object) -> bool:
    """transformers reads the config of a vision model's `backbone` from the hub, or from a folder of that name."""
    if not isinstance(config, Mapping):
        return False
    return isinstance(config.get("backbone"), str) or any(map(_names_backbone, config.values()))


def _follow(orders: BinaryIO, may_begin: threading.Event) -> None:
    while orders.readline():
        may_begin.set()
    _thread.interrupt_main(signal.SIGTERM)


if __name__ == "__main__":
    main()
