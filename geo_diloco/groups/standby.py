"""A trusted member's standby, which can take over a run and keeps its result for the owner."""

from __future__ import annotations

import time
from collections.abc import Callable

from geo_diloco.config import PeerConfig, peer_config_from
from geo_diloco.errors import (
    BackupError,
    BlobError,
    ConfigError,
    ConsentError,
    DiskShortageError,
    GeoDilocoError,
    LayoutError,
    ModelError,
    RefusedError,
    ResourceError,
    RunDirError,
)
from geo_diloco.groups.membership import MemberFolder
from geo_diloco.node.addresses.settings import portless_dht
from geo_diloco.node.api.sidecar import STANDBY_PERCENT, standby_settings
from geo_diloco.node.processes.attempts import Attempts
from geo_diloco.node.processes.process import JoinOrder, LearnerOutcome, PeerProcess
from geo_diloco.node.processes.supervisor import ProcessSupervisor
from geo_diloco.runtime.wire.group import Announcement, StandbyState

ATTEMPTS = 3
"""How often it may fail in one run, before the owner is told. It is then given up, unless its run is awaited."""
RETRY_MAX_S = 80.0
"""The owner may be waiting for its model."""
LIMITS = ("max_memory", "max_disk", "max_up", "max_down")
"""Those that a member's learners and standby share."""
_OBSTACLES: dict[type, tuple[str, str]] = {
    DiskShortageError: (
        "it needs more disk space than it has free, or than its --max-disk allows",
        "free some, or join again with a larger --max-disk",
    ),
    ResourceError: (
        "it needs more memory than it has free, or than its --max-memory allows",
        "free some, or join again with a larger --max-memory",
    ),
    ConfigError: (
        "its port is taken, its relay can't be used, or the run does not suit its flags",
        "free the port or join again with another --port, and see its terminal for the rest",
    ),
    ConsentError: ("it has no copy of a corpus that the run does not serve", "join again with --data-dir"),
    RunDirError: ("its folder is full, damaged or not writable", "free some space, or see its terminal"),
    BlobError: ("its disk is full or has failed", "free some space, or see its terminal"),
    BackupError: ("it can't use its --backup location", "repair that, or join again without --backup"),
    ModelError: ("it can't build the model", "install the owner's version of transformers"),
    LayoutError: ("the model has other tensors there", "install the owner's version of transformers"),
    RefusedError: ("the run refused it, or needs another release", "install the owner's, or see its terminal"),
    GeoDilocoError: ("its standby stopped, or was killed for lack of memory", "free some, or see its terminal"),
}
"""All that the owner learns of a failure, by its type: the cause, and what the member's user can do."""


class _StandbyAttempts(Attempts):
    def _is_final(self, failure: GeoDilocoError) -> bool:
        return False  # `MemberStandby.can_serve` decides


class MemberStandby:
    """Starts and stops one standby process at a time."""

    def __init__(self, membership: MemberFolder, config: PeerConfig, say: Callable[[str], None]) -> None:
        self._membership = membership
        self._config = config
        self._say = say
        self._supervisor = ProcessSupervisor(_StandbyAttempts(wait_max_s=RETRY_MAX_S), self._say_stopped)
        self._obstacle = ""
        """Why it has failed too often. A start that succeeds clears it."""
        self._was_complete = False
        self._relays = ""
        """The group's relays that the process was last given. Empty if this machine has an address of its own."""
        self.waiting_result = ""
        """The run whose model the user was told of."""
        self.completed_at = 0.0
        """When the process completed its run, on the monotonic clock."""

    @property
    def _process(self) -> PeerProcess | None:
        return self._supervisor.process

    @property
    def is_busy(self) -> bool:
        return self._process is not None

    @property
    def run(self) -> str:
        return "" if self._process is None else self._process.run

    @property
    def refusal(self) -> str:
        """Why this machine's user does not want a standby, if so. A standby both mirrors and votes."""
        flags = [f"--no-{name}" for name in ("mirror", "elector") if not getattr(self._config, name)]
        return f"declines to stand by; it must join again without {' and '.join(flags)}" if flags else ""

    @property
    def obstacle(self) -> str:
        """Why it can't or won't stand by, in words that follow the member's name."""
        return self.refusal or self._obstacle

    def state(self) -> StandbyState:
        process = self._process
        if self.obstacle:
            return StandbyState.FAILED
        if process is None or not process.run:
            return StandbyState.NONE
        if not process.is_ready or process.is_leaving:
            return StandbyState.CHANGING
        return StandbyState.COMPLETE if self._was_complete else StandbyState.RUNNING

    def can_serve(self, announced: Announcement) -> bool:
        has_address = self._config.can_serve or bool(announced.relays)
        has_given_up = bool(self._obstacle) and not self._membership.is_awaited(announced.run)
        return announced.is_trusted and has_address and not (self.refusal or has_given_up)

    def forget_failures(self) -> None:
        self._supervisor.attempts = _StandbyAttempts(wait_max_s=RETRY_MAX_S)
        self._obstacle = ""

    def poll(self, run: str) -> None:
        """Look at the process. `run` is the member's, which a prepared process does not know yet."""
        process = self._process
        if process is None:
            return
        if process.is_ready:
            self._obstacle = ""
        if process.is_complete != self._was_complete:
            self._was_complete = process.is_complete
            self.completed_at = time.monotonic()
            self._membership.mark_complete(process.run, is_complete=process.is_complete)
        if ended := self._supervisor.take_ended():
            self._was_complete = False
            self._take_outcome(*ended, run)

    def prepare(self, run: str) -> bool:
        """Have the libraries imported, unless it is too early for another attempt. Return whether it can join."""
        process = self._supervisor.keep_running(lambda: PeerProcess(PeerConfig(), self._say, role="standby"))
        return process is not None and process.can_join(self._membership.standby_folder(run))

    def join(self, announced: Announcement, config: PeerConfig, *, has_default_limit: bool) -> None:
        """Have the prepared process join. `config` has the limits for the member's whole run."""
        process = self._process
        assert process is not None
        folder = self._membership.standby_folder(announced.run)
        remembered = (*LIMITS, "quota", "backup", "publish", "public_url")  # its folder has those of an earlier `join`
        unset = dict.fromkeys(remembered, "none")
        settings = unset | standby_settings(config)
        if not config.can_serve:
            settings["relay"] = self._relays = announced.relays
        settings = {"host": "0.0.0.0" if config.announce else "127.0.0.1"} | settings
        settings = peer_config_from(settings).model_dump(mode="json", exclude_unset=True)
        settings["contacts"] = announced.standbys
        settings |= portless_dht(config, has_relay=bool(announced.relays))
        must_download = not self._membership.is_kept(announced.run)
        limit = self._membership.standby_download_limit() if has_default_limit and must_download else None
        order = JoinOrder(invite=announced.standby_invite, run_dir=folder, settings=settings, download_limit=limit)
        process.join(announced.run, order)

    def use_relays(self, relays: str) -> None:
        """Pass a change of the group's relays on to a running standby."""
        if self._process is not None and self.run and self._relays and relays not in ("", self._relays):
            self._relays = relays
            self._process.use_relays(relays)

    def leave(self) -> None:
        self._supervisor.leave()

    def close(self) -> None:
        self._supervisor.close()

    def _take_outcome(self, process: PeerProcess, outcome: LearnerOutcome, run: str) -> None:
        if outcome.failure is not None or not process.is_leaving:
            failure = outcome.failure or GeoDilocoError("it was told to leave")
            self._take_failure(process, failure, is_awaited=self._membership.is_awaited(run))
        elif outcome.is_finished and self._membership.is_awaited(process.run):
            self.waiting_result = process.run
            self._say("the model waits here until its owner collects it")

    def _take_failure(self, process: PeerProcess, failure: GeoDilocoError, *, is_awaited: bool) -> None:
        has_limit = bool(self._config.max_memory or self._config.max_disk)
        if has_limit and isinstance(failure, ResourceError):
            failure = type(failure)(f"{failure} (the standby gets {STANDBY_PERCENT}% of each limit)")
        if self._supervisor.attempts.failures + 1 >= ATTEMPTS:
            cause, remedy = next(_OBSTACLES[each] for each in type(failure).__mro__ if each in _OBSTACLES)
            sequel = "it keeps trying" if is_awaited else "it tries again when its `join` is restarted"
            self._obstacle = f"could not stand by: {cause} ({failure.code}); its user must {remedy}; {sequel}"
            if not is_awaited:
                self._say_stopped(f"{failure}; this machine can't take over this run until you join again")
                return
        self._supervisor.retry(process, failure)

    def _say_stopped(self, text: str) -> None:
        self._say(f"the standby has stopped: {text}")
