"""The program that takes part in one run for a member, or for `finetune`. Its memory returns when it ends.

Its standard input has a line of settings, then a line with the invite, and then one that lets training begin. The end
of that input makes it leave. It answers with lines of JSON, which `process.py` reads. It is a learner, unless its
argument is `standby`, or `describe`, with which it only reports its device. A standby's further lines name new relays.
"""

from __future__ import annotations

import _thread
import json
import os
import signal
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

from geo_diloco import errors
from geo_diloco.common.imports import lasting_imports, own_collector
from geo_diloco.common.observability import compared_sizes
from geo_diloco.config import PeerConfig, peer_config_from
from geo_diloco.errors import DiskShortageError, GeoDilocoError, RunOverError
from geo_diloco.groups.consent import check_is_built_in
from geo_diloco.manifest import RunManifest
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.system import use_utf8_output

if TYPE_CHECKING:
    from geo_diloco.node import Peer

Report = Callable[..., None]
POLL_S = 0.05
STEPPED_S = 5.0
"""How often a learner reports that it still takes steps."""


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
        elif sys.argv[1:] == ["standby"]:
            _stand_by(config, orders, report)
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
    use_utf8_output()
    return orders, events


def _describe(config: PeerConfig, report: Report) -> None:
    from geo_diloco.node.machine.hardware import device_text, device_warning, pick_device

    device = pick_device(config.device)
    if warning := device_warning(config.device, device):
        print(warning, file=sys.stderr)
    name = device_text(device, len(_gpus(config)) or 1)
    report("device", name=name, has_gpu=device.type != "cpu")


def _gpus(config: PeerConfig) -> list[str]:
    """Return the GPUs that get a learner each. Empty if one learner chooses its device as `join` does."""
    from geo_diloco.devices.accelerators import accelerator_type
    from geo_diloco.node.machine.gpus import preferred_gpus

    kind = accelerator_type()
    is_open = config.device in ("auto", kind) and config.parallel in (None, "off")
    return [f"{kind}:{index}" for index in preferred_gpus()] if is_open else []


def _train(config: PeerConfig, orders: BinaryIO, report: Report) -> None:
    with lasting_imports():
        from geo_diloco.models.base_weights import base_assets
        from geo_diloco.models.lora import import_libraries
        from geo_diloco.node.api.builtin import join_and_train
        from geo_diloco.node.folder.bases import keep_bases
        from geo_diloco.node.folder.rundir import RunDir
        from geo_diloco.node.startup.consent import record_member

        import_libraries()
    report("device", name="", has_gpu=False, gpus=_gpus(config))
    if not (line := orders.readline()):
        return
    order = json.loads(line)
    may_begin = threading.Event()
    _follow_in_background(orders, lambda order: may_begin.set())

    def accept(peer: Peer) -> None:
        if peer.rank == 0:
            record_member(RunDir(peer.run_dir))
        if order["keeps_bases"] and peer.rank == 0:
            keep_bases(RunDir(peer.run_dir), base_assets(peer.manifest))

    def wait_for_others(peer: Peer) -> None:
        report("ready")
        threading.Thread(target=_report_steps, args=(peer, report), name="steps", daemon=True).start()
        while not (may_begin.wait(POLL_S) or peer.control.leave_reason or peer.finished):
            pass

    check = partial(_check_run, order.get("download_limit"), has_data_dir=config.data_dir is not None)
    result = join_and_train(_parsed(order["invite"]), _with_order(config, order), accept, wait_for_others, check)
    report("ended", is_finished=result.is_finished, tokens=result.tokens_merged)


def _report_steps(peer: Peer, report: Report) -> None:
    while True:
        steps = peer.control.work.steps
        time.sleep(STEPPED_S)
        if peer.control.work.steps != steps:
            report("stepped")


def _stand_by(config: PeerConfig, orders: BinaryIO, report: Report) -> None:
    with lasting_imports():
        from geo_diloco.node.api.launch import install_gc_policy, supervised
        from geo_diloco.node.api.standby import Standby
        from geo_diloco.node.folder.allowance import record_allowance
        from geo_diloco.node.folder.rundir import RunDir
        from geo_diloco.node.machine.hardware import set_threads
        from geo_diloco.node.startup.consent import record_member

    if not (line := orders.readline()):
        return
    order = json.loads(line)
    config = _with_order(config, order)
    set_threads(config.threads)
    new_relays: deque[str] = deque(maxlen=1)
    _follow_in_background(orders, lambda order: new_relays.append(order["relay"]))

    def accept(manifest: RunManifest, corpus_bytes: int) -> None:
        has_data = config.data_dir is not None or manifest.data.own is not None  # a standby reads no site's own files
        _check_run(order.get("download_limit"), manifest, corpus_bytes, has_data_dir=has_data)
        folder = RunDir(Path(order["run_dir"]))
        record_member(folder)
        record_allowance(folder, order.get("allowance"))

    with (
        supervised("standby", config) as (supervisor, signals),
        Standby(
            Invite.parse(order["invite"]),
            config,
            check=signals.check,
            preparing=signals.raising,
            supervisor=supervisor,
            accept=accept,
        ) as standby,
    ):
        install_gc_policy()
        is_ready = False
        was_finished = False
        while not signals.stop_requested.wait(POLL_S):
            if standby.failure is not None:
                raise standby.failure
            if new_relays:
                standby._use_relays(new_relays.pop())
            if not is_ready and (standby._has_corpus.is_set() or standby.is_finished):
                is_ready = True
                report("ready")
            if standby.is_finished != was_finished:
                was_finished = not was_finished
                report("complete", is_complete=was_finished)
    report("ended", is_finished=was_finished)


def _check_run(
    download_limit: int | None, manifest: RunManifest, corpus_bytes: int = 0, *, has_data_dir: bool = False
) -> None:
    check_is_built_in(manifest, has_data_dir=has_data_dir)
    size = corpus_bytes + sum(each.size for each in manifest.assets)
    if download_limit is not None and size > download_limit:
        need, allowed = compared_sizes(size, download_limit)
        raise DiskShortageError(
            f"the run's files have {need}, and without --max-disk this member downloads at most {allowed}",
            remedy="join with a --max-disk that has room for them",
        )


def _with_order(config: PeerConfig, order: dict[str, Any]) -> PeerConfig:
    settings = config.model_dump(exclude_unset=True) | order.get("settings", {})
    return peer_config_from(settings | {"run_dir": order["run_dir"]})


def _parsed(text: str) -> Invite:
    """`join` would also take the name of a file or a variable, which the run's owner must not choose."""
    invite = Invite.parse(text)
    invite.check_role(trains=True)
    return invite


def _follow_in_background(orders: BinaryIO, obey: Callable[[dict[str, Any]], None]) -> None:
    """Pass each further order to `obey`, in another thread, and leave at their end."""

    def follow() -> None:
        while (line := orders.readline()).endswith(b"\n"):
            obey(json.loads(line))
        _thread.interrupt_main(signal.SIGTERM)

    threading.Thread(target=follow, name="orders", daemon=True).start()


if __name__ == "__main__":
    main()
