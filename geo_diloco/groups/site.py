"""Use all of a machine's devices: with a learner on each GPU, or under torchrun as the ranks of one learner."""

from __future__ import annotations

import _thread
import json
import os
import secrets
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from geo_diloco.config import PeerConfig, peer_config_from
from geo_diloco.config.peer import LIMIT_MIN
from geo_diloco.config.quantities import RATE_MIN
from geo_diloco.errors import ConfigError, GeoDilocoError, RankError
from geo_diloco.groups.membership import MemberFolder
from geo_diloco.node.api.signals import StopSignals
from geo_diloco.node.control.volunteer import volunteer_limits
from geo_diloco.node.folder.rundir import RunDir, is_held, wait_until_free
from geo_diloco.node.processes.attempts import Attempts
from geo_diloco.node.processes.process import LEAVE_S, JoinOrder, LearnerOutcome, PeerProcess, failure_from
from geo_diloco.node.processes.supervisor import ProcessSupervisor
from geo_diloco.runtime.storage.disk import used_bytes

if TYPE_CHECKING:
    from geo_diloco.learner.distributed.group import NodeQueues

STRAGGLER_S = 10.0
"""How long ranks may outlive the first of them that has ended."""
NODE_SILENT_S = 120.0
"""A job ends if one of its nodes has shown no sign of life for this long."""
POLL_S = 0.1
LAUNCHER_POLL_S = 1.0
_SHARED_LIMITS = {"threads": 1, "max_memory": LIMIT_MIN, "max_up": RATE_MIN, "max_down": RATE_MIN}
"""With the lowest value of each."""
_RANK_VARIABLES = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE")


class GpuLearners(PeerProcess):
    """A learner, and one more for each further GPU. Those link to the first one's files, once it has them."""

    def __init__(self, config: PeerConfig, on_output: Callable[[str], None]) -> None:
        super().__init__(config, on_output)
        self._on_output = on_output
        self._order: JoinOrder | None = None
        self._has_joined = False
        self._others: dict[str, ProcessSupervisor] = {}
        """By device."""

    @property
    def is_ready(self) -> bool:
        """Nobody waits for a further GPU that has failed."""
        awaited = [each.process for each in self._others.values() if not each.attempts.failures]
        return super().is_ready and all(each.is_ready for each in awaited if each)

    def join(self, run: str, order: JoinOrder) -> None:
        self.run = run
        self.folder = order.run_dir
        self._order = order
        if self._gpus is not None and not self.is_leaving:
            self._steer(self._gpus)

    def begin(self) -> None:
        if self._has_joined:
            super().begin()

    def leave(self) -> None:
        for each in self._others.values():
            each.leave()
        super().leave()

    def kill(self) -> None:
        for each in self._others.values():
            each.kill()
        super().kill()

    def poll(self) -> LearnerOutcome | None:
        """Also pass the orders on. The outcome is the first learner's, with the tokens of all."""
        outcome = super().poll()
        if outcome is None and self._gpus is not None and not self.is_leaving:
            self._steer(self._gpus)
        for device, each in self._others.items():
            if outcome is not None:
                each.leave()
            is_wanted = each.process is not None and not each.process.is_leaving
            if (ended := each.poll()) and ended.failure and is_wanted:
                self._on_output(f"{device} does not train in this run: {ended.failure}")
        if outcome is None or any(each.process for each in self._others.values()):
            return None
        other_tokens = sum(each.outcome.tokens for each in self._others.values() if each.outcome)
        return replace(outcome, tokens=outcome.tokens + other_tokens)

    def _steer(self, gpus: list[str]) -> None:
        others = [each for each in map(self._keep_running, gpus[1:]) if each]
        order = self._order
        if order is None or self.folder is None:
            return
        if not self._has_joined:
            self._has_joined = True
            shares = _shares(self.config, order, len(gpus), linked_bytes=order.base_bytes)
            device = {"device": gpus[0]} if gpus else {}
            super().join(self.run, replace(order, settings=order.settings | shares | device))
        for each in others if super().is_ready else ():
            if not each.run:
                linked_bytes = min(order.base_bytes, used_bytes(RunDir(self.folder).assets))  # the owner may lie
                settings = order.settings | _shares(self.config, order, len(gpus), linked_bytes=linked_bytes)
                folder = self.folder / each.config.device.replace(":", "-")
                each.join(self.run, replace(order, run_dir=folder, keeps_bases=False, settings=settings))
            if self.has_begun:
                each.begin()

    def _keep_running(self, device: str) -> PeerProcess | None:
        if device not in self._others:
            self._others[device] = ProcessSupervisor(Attempts(), lambda text: self._on_output(f"{device}: {text}"))
        own = {"device": device, "metrics": ""}
        return self._others[device].keep_running(
            lambda: PeerProcess(self.config.model_copy(update=own), self._on_output)
        )


def _shares(config: PeerConfig, order: JoinOrder, count: int, *, linked_bytes: int) -> dict[str, int]:
    """Return the limits of one of `count` learners.

    The base takes its space once, but each learner counts its links to it, which have `linked_bytes`.
    """
    if count <= 1:
        return {}
    limits = {name: getattr(config, name) for name in _SHARED_LIMITS} | volunteer_limits(config, disk_bytes=0)
    shares = {name: max(lowest, limits[name] // count) for name, lowest in _SHARED_LIMITS.items() if limits[name]}
    if max_disk := order.settings.get("max_disk"):
        shares["max_disk"] = max(LIMIT_MIN, linked_bytes + (max_disk - order.base_bytes) // count)
    return shares


@dataclass(frozen=True, kw_only=True)
class TorchrunNode:
    """This machine's place in a torchrun job. Its first process acts for all its ranks, in run after run."""

    rank: int
    local_rank: int
    world_size: int
    local_size: int
    index: int
    count: int

    @classmethod
    def take_from_environment(cls) -> TorchrunNode | None:
        """Return None without torchrun. Children no longer inherit this process's rank."""
        if "TORCHELASTIC_RUN_ID" not in os.environ:
            return None
        numbers = {name: int(os.environ.pop(name)) for name in _RANK_VARIABLES}
        return cls(
            rank=numbers["RANK"],
            local_rank=numbers["LOCAL_RANK"],
            world_size=numbers["WORLD_SIZE"],
            local_size=numbers["LOCAL_WORLD_SIZE"],
            index=int(os.environ["GROUP_RANK"]),
            count=int(os.environ["GROUP_WORLD_SIZE"]),
        )

    def variables(self, local_rank: int) -> dict[str, str]:
        numbers = (self.rank + local_rank, local_rank, self.world_size, self.local_size)
        return dict(zip(_RANK_VARIABLES, map(str, numbers), strict=True))

    def tell_others(self, **order: Any) -> None:
        """Do nothing unless this is the first node."""
        with suppress(RankError):  # `lost_node` reports it, and this node's ranks must still get their orders
            for node in self._followers:
                self.queues.send(node, json.dumps(order))

    def dismiss_others(self, *, has_failed: bool) -> None:
        self.tell_others(do="stop", has_failed=has_failed)

    def take_messages(self) -> list[dict[str, Any]]:
        """Return the first node's orders, or on that node the failures of the others. Raises RankError."""
        return [json.loads(line) for line in iter(lambda: self.queues.receive(self.index), None)]

    def lost_node(self) -> RankError | None:
        """Return an error if another node has gone, which only the launcher can bring back. Call it often."""
        try:
            lost = [node for node in self._followers if self.queues.pulses.silent_s(node) > NODE_SILENT_S]
        except RankError as error:
            return error
        if not lost:
            return None
        problem = f"node {lost[0]} of this job has not answered for {NODE_SILENT_S:.0f} s"
        return RankError(problem, remedy="start the job again, to resume from its checkpoint")

    @property
    def _followers(self) -> range:
        return range(1, self.count if self.index == 0 else 0)

    @cached_property
    def queues(self) -> NodeQueues:
        from geo_diloco.learner.distributed.group import NodeQueues

        return NodeQueues(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))


class RankLearners(PeerProcess):
    """This node's ranks of one learner. Those of the first node also steer the other nodes'."""

    def __init__(self, config: PeerConfig, on_output: Callable[[str], None], node: TorchrunNode, start: str) -> None:
        """`start` is the same on all nodes, and tells these ranks from earlier ones."""
        super().__init__(config, on_output, variables=node.variables(0))
        self._node = node
        self._others = [
            PeerProcess(config, on_output, variables=node.variables(rank)) for rank in range(1, node.local_size)
        ]
        self._give_up_at: float | None = None
        self._failure: GeoDilocoError | None = None
        self._start = start
        node.tell_others(do="start", start=start, settings=config.model_dump(mode="json", exclude_unset=True))

    def join(self, run: str, order: JoinOrder) -> None:
        self._node.tell_others(do="join", run=run, order=asdict(order) | {"run_dir": ""})
        for each in self._others:
            each.join(run, order)
        super().join(run, order)

    def begin(self) -> None:
        if self.run and not self.has_begun:
            self._node.tell_others(do="begin")
        for each in self._others:
            each.begin()
        super().begin()

    def leave(self) -> None:
        if not self.is_leaving:
            self._node.tell_others(do="leave")
        for each in self._others:
            each.leave()
        super().leave()

    def kill(self) -> None:
        for each in self._others:
            each.kill()
        super().kill()

    def poll(self) -> LearnerOutcome | None:
        """Return once all have ended, with the failure that caused the others, or else the first rank's outcome."""
        outcomes = [super().poll(), *(each.poll() for each in self._others)]
        with suppress(RankError):  # `lost_node` reports it
            for outcome in filter(None, outcomes):
                self._take_failure(outcome.failure)
            self._take_reports()
        if None not in outcomes:
            return outcomes[0] if self._failure is None else LearnerOutcome(failure=self._failure)
        if self._failure or outcomes[0]:  # the others may wait for it in a collective call
            self._give_up_at = self._give_up_at or time.monotonic() + STRAGGLER_S
        if self._give_up_at and time.monotonic() > self._give_up_at:
            self.kill()
        return None

    def _take_failure(self, failure: GeoDilocoError | None) -> None:
        """Keep the first failure, unless that only says that another rank has gone and this one says more.

        It goes to the first node too, whose ranks may be waiting for one that never connected.
        """
        if failure is None:
            return
        says_more = type(self._failure) is RankError and type(failure) is not RankError
        if self._failure is not None and not says_more:
            return
        self._failure = failure
        node = self._node
        if node.index > 0:
            report = {"start": self._start, "kind": type(failure).__name__, "problem": f"node {node.index}: {failure}"}
            node.queues.send(0, json.dumps(report))

    def _take_reports(self) -> None:
        if self._node.index == 0 and self._node.count > 1:
            for report in self._node.take_messages():
                if report["start"] == self._start:
                    self._take_failure(failure_from(report))


def leave_with_torchrun() -> None:
    """Stop this process as SIGTERM does once its launcher is gone. A torchrun that is killed stops no worker."""
    launcher = os.getppid()

    def watch() -> None:
        while os.getppid() == launcher:
            time.sleep(LAUNCHER_POLL_S)
        _thread.interrupt_main(signal.SIGTERM)

    threading.Thread(target=watch, name="geo_diloco launcher", daemon=True).start()


@contextmanager
def failing_for_good() -> Iterator[None]:
    """Repeat the block's error at once after a restart by torchrun, whose --max-restarts would multiply every wait."""
    error_file = Path(os.environ.get("TORCHELASTIC_ERROR_FILE", ""))  # in AGENT/attempt_N/RANK
    attempt = error_file.parent.parent
    if not attempt.name.startswith("attempt_"):
        yield
        return
    note = attempt.with_name("geo_diloco_failure.txt")
    if note.exists():
        raise RankError(f"this job has already given up: {note.read_text('utf-8')}")
    try:
        yield
    except GeoDilocoError as error:
        with suppress(OSError):
            note.write_text(str(error), "utf-8")
        raise


def wait_for_earlier_job(membership: MemberFolder, config: PeerConfig, say: Callable[[str], None]) -> None:
    """A scheduler restarts a killed torchrun at once, while the member of that job is still leaving."""
    if is_held(membership.root):
        leave_s = max(LEAVE_S, config.leave_within)
        say(f"waiting up to {leave_s:.0f} s for this machine's earlier member of {membership.invite.name} to leave")
        wait_until_free([membership.root], leave_s, lambda: None)


def start_learners(config: PeerConfig, on_output: Callable[[str], None], node: TorchrunNode | None) -> PeerProcess:
    """`node` is None unless the ranks of a torchrun job are to be one learner."""
    return (
        GpuLearners(config, on_output) if node is None else RankLearners(config, on_output, node, secrets.token_hex())
    )


def node_of_one_learner(config: PeerConfig, node: TorchrunNode | None) -> TorchrunNode | None:
    """Return `node` if its job is to be one learner. Raises ConfigError."""
    if config.parallel in (None, "off"):
        return None
    if node is None:
        raise ConfigError(
            f"--parallel {config.parallel} needs ranks, but torchrun did not start this process; leave it out, or run "
            f"`torchrun --nproc-per-node N -m geo_diloco join INVITE --parallel {config.parallel}`"
        )
    return node


def follow_first_node(node: TorchrunNode, membership: MemberFolder, say: Callable[[str], None]) -> None:
    """Lend this node's ranks to the member on the job's first node, until that one leaves or a signal arrives.

    Raises RankError if that member fails.
    """
    files = MemberFolder(membership.invite, membership.root / f"node-{node.index}")
    ranks: RankLearners | None = None
    with StopSignals() as signals:
        signals.has_deadline = True  # Slurm and torchrun both send SIGTERM, and the ranks' time to leave is limited
        try:
            orders = _after_last_stop(node.take_messages())
            while not signals.stop_requested.wait(POLL_S):
                node.queues.pulses.beat(node.index)
                orders += node.take_messages()
                while orders:
                    order = orders.pop(0)
                    if order.get("has_failed"):
                        raise RankError("the member on this job's first node has failed", remedy="see its output")
                    if order["do"] == "stop":
                        return
                    ranks = _obey(order, ranks, node, files, say)
                if ranks is not None and (outcome := ranks.poll()) is not None:
                    ranks = None
                    if outcome.failure is not None:
                        say(f"this node's learner has stopped: {outcome.failure}")
                    if outcome.is_finished:
                        files.remove_runs()
        finally:
            if ranks is not None:
                ranks.close()


def _after_last_stop(orders: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """torchrun's store outlives a restart, and may hold the orders of an earlier member."""
    ends = [index + 1 for index, order in enumerate(orders) if order["do"] == "stop"]
    return orders[max(ends, default=0) :]


def _obey(
    order: dict[str, Any],
    ranks: RankLearners | None,
    node: TorchrunNode,
    files: MemberFolder,
    say: Callable[[str], None],
) -> RankLearners | None:
    if order["do"] == "start":
        if ranks is not None:
            ranks.kill()
            ranks.wait()
        return RankLearners(peer_config_from(order["settings"]), say, node, order["start"])
    if ranks is None:
        return None
    if order["do"] == "join":
        files.remove_runs(keep=order["run"])
        folder: Path = files.run_folder(order["run"])
        ranks.join(order["run"], replace(JoinOrder(**order["order"]), run_dir=folder))
    elif order["do"] == "begin":
        ranks.begin()
    else:
        ranks.leave()
    return ranks
