"""The program that takes part in one run for a supervisor. Its memory returns when it ends.

Its standard input has a line of settings, then a line with the invite, and then one that lets training begin. The end
of that input makes it leave. It answers with lines of JSON, which `node/processes/process.py` reads. It is the learner
of a member or of `finetune`, unless it has one of these arguments:

- `standby`: a member's standby. Its further lines name new relays.
- `sidecar`: the standby beside a single run's learner.
- `describe`: it only reports its device.
- `supervised`: the peer of a single run's `join`. It obeys signals, and the end of its input kills it.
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
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

from geo_diloco import errors
from geo_diloco.common.imports import lasting_imports, own_collector
from geo_diloco.common.observability import compared_sizes
from geo_diloco.common.public_url import url_of_run
from geo_diloco.config import PeerConfig, peer_config_from
from geo_diloco.errors import DiskShortageError, GeoDilocoError, RunOverError
from geo_diloco.groups.consent import check_is_built_in
from geo_diloco.manifest import RunManifest
from geo_diloco.node.processes.process import KILL_SIGNAL
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.system import use_utf8_output
from geo_diloco.system.processes import end_with_parent

if TYPE_CHECKING:
    from geo_diloco.node import Peer

Report = Callable[..., None]
TakePart = Callable[[Invite, PeerConfig, bool], object]
"""Gets whether to train, too."""
POLL_S = 0.05
STEPPED_S = 5.0
"""How often a learner reports that it still takes steps."""


def main(take_part: TakePart | None = None) -> None:
    """`take_part` is given with `supervised`."""
    orders, events = _take_standard_streams()

    def report(event: str, **fields: object) -> None:
        try:
            events.write(json.dumps({"event": event, **fields}).encode() + b"\n")
        except OSError:
            return  # the parent is gone, and the end of the input makes this process leave

    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    role = "".join(sys.argv[1:])
    own_collector()
    config = peer_config_from(json.loads(orders.readline() or b"{}"))
    try:
        if take_part is not None:
            _obey_join(config, orders, report, take_part)
        elif role == "describe":
            _describe(config, report)
        elif role in ("standby", "sidecar"):
            _stand_by(config, orders, report, is_sidecar=role == "sidecar")
        else:
            _train(config, orders, report)
    except RunOverError as error:
        if take_part is not None:
            print(errors.error_text(error), file=sys.stderr)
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


def _obey_join(config: PeerConfig, orders: BinaryIO, report: Report, take_part: TakePart) -> None:
    """Tell the supervisor what a restart must keep, and when an end is no crash."""
    from geo_diloco.node.control.channel import MANUAL_PAUSE
    from geo_diloco.node.control.supervisor import PeerSupervisor

    end_with_parent(KILL_SIGNAL)
    order = json.loads(orders.readline())
    threading.Thread(target=lambda: (orders.read(), os._exit(1)), name="orders", daemon=True).start()

    def observe(supervisor: PeerSupervisor) -> None:
        if order.pop("is_paused", False):
            supervisor.control.pause(MANUAL_PAUSE)
        state = supervisor.state()
        will_return = isinstance(supervisor.failure, errors.QuotaError)
        is_leaving = supervisor.control.leave_reason is not None and not will_return
        report("state", folder=state.run_dir, is_paused=MANUAL_PAUSE in state.pause_reasons, is_leaving=is_leaving)

    PeerSupervisor.observers.append(observe)
    take_part(Invite.parse(order["invite"]), _with_order(config, order), order["trains"])
    report("ended", is_finished=True)


def _describe(config: PeerConfig, report: Report) -> None:
    from geo_diloco.devices.accelerators import uses_main_memory
    from geo_diloco.node.machine.hardware import device_text, device_warning, pick_device

    device = pick_device(config.device)
    if warning := device_warning(config.device, device):
        print(warning, file=sys.stderr)
    name = device_text(device, len(_gpus(config)) or 1)
    report("device", name=name, has_gpu=device.type != "cpu", has_card=not uses_main_memory(device))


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
        from geo_diloco.node.folder.person import record_public_group
        from geo_diloco.node.folder.rundir import RunDir
        from geo_diloco.node.startup.consent import record_member

        import_libraries()
    report("device", name="", has_gpu=False, gpus=_gpus(config))
    if not (line := orders.readline()):
        return
    order = json.loads(line)
    if order.get("public_group"):
        record_public_group(Path(order["run_dir"]), order["public_group"])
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


def _stand_by(config: PeerConfig, orders: BinaryIO, report: Report, *, is_sidecar: bool) -> None:
    """A member's standby has the member's limits, and keeps a finished run until it is told to leave."""
    with lasting_imports():
        from geo_diloco.node.api.launch import in_foreground
        from geo_diloco.node.api.standby import Standby
        from geo_diloco.node.folder.rundir import RunDir
        from geo_diloco.node.startup.consent import record_member
        from geo_diloco.serving.public_group import MemberPage

    if not (line := orders.readline()):
        return
    order = json.loads(line)
    invite = Invite.parse(order["invite"])
    config = _with_order(config, order)
    new_relays: deque[str] = deque(maxlen=1)
    _follow_in_background(orders, lambda order: new_relays.append(order["relay"]))
    if config.backup and not is_sidecar:
        config = config.model_copy(update={"backup": _backup_location(config.backup, invite.run)})
    page = None
    if config.publish and config.public_url and not is_sidecar:
        page = MemberPage(config.publish, partial(print, file=sys.stderr))
        places = {name: url_of_run(getattr(config, name), invite.run) for name in ("publish", "public_url")}
        config = config.model_copy(update=places)

    def accept(manifest: RunManifest, corpus_bytes: int) -> None:
        if is_sidecar:
            return
        has_data = config.data_dir is not None or manifest.data.own is not None  # a standby reads no site's own files
        _check_run(order.get("download_limit"), manifest, corpus_bytes, has_data_dir=has_data)
        record_member(RunDir(Path(order["run_dir"])))

    with in_foreground("standby", config, partial(Standby, invite, config, accept=accept)) as server:
        standby = server.peer
        is_ready = False
        was_finished = False
        while server.wait() and not (is_sidecar and server.is_done(is_sidecar=True)):
            if new_relays:
                standby._use_relays(new_relays.pop())
            if page is not None:
                page.update(standby)
            if not is_ready and (standby._has_corpus.is_set() or standby.is_finished):
                is_ready = True
                report("ready")
            if standby.is_finished != was_finished:
                was_finished = not was_finished
                report("complete", is_complete=was_finished)
    report("ended", is_finished=was_finished)


def _backup_location(url: str, run: str) -> str:
    """A location holds one run, and a member serves many. So each gets a folder, unless the owner uses `url` for it."""
    from geo_diloco.node.backup.repository import BackupRepository

    location = url_of_run(url, run)
    with suppress(errors.BackupError):  # the standby's own check reports it
        location = url if run in BackupRepository(url).runs() else location
    print(f"while this machine is the syncer, it backs up the run to {location}", file=sys.stderr)
    return location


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
