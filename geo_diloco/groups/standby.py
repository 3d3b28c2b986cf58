"""A trusted member's standby, which can take over a run and keeps its result for the owner."""

from __future__ import annotations

import time
from collections.abc import Callable

from geo_diloco.config import PeerConfig, peer_config_from
from geo_diloco.groups.membership import KEPT_DAYS, MemberFolder
from geo_diloco.groups.process import JoinOrder, LearnerOutcome, PeerProcess
from geo_diloco.node.api.sidecar import standby_settings
from geo_diloco.node.folder.rundir import is_held
from geo_diloco.runtime.wire.group import Announcement, StandbyState

ATTEMPTS = 3
"""How often it may fail in one run, before the member does without it."""


class MemberStandby:
    """Starts and stops one standby process at a time."""

    def __init__(self, membership: MemberFolder, config: PeerConfig, say: Callable[[str], None]) -> None:
        self._membership = membership
        self._config = config
        self._say = say
        self._process: PeerProcess | None = None
        self._failures = 0
        self._was_complete = False
        self.waiting_result = ""
        """The run whose model the user was told of."""
        self.completed_at = 0.0
        """When the process completed its run, on the monotonic clock."""

    @property
    def is_busy(self) -> bool:
        return self._process is not None

    @property
    def run(self) -> str:
        return "" if self._process is None else self._process.run

    @property
    def state(self) -> StandbyState:
        process = self._process
        if self._failures >= ATTEMPTS:
            return StandbyState.FAILED
        if process is None or not process.run:
            return StandbyState.NONE
        if not process.is_ready or process.is_leaving:
            return StandbyState.CHANGING
        return StandbyState.COMPLETE if self._was_complete else StandbyState.RUNNING

    def can_serve(self, announced: Announcement) -> bool:
        has_address = self._config.can_serve or bool(announced.relay)
        return announced.is_trusted and has_address and self._failures < ATTEMPTS

    def forget_failures(self) -> None:
        self._failures = 0

    def poll(self) -> None:
        process = self._process
        if process is None:
            return
        if process.is_complete != self._was_complete:
            self._was_complete = process.is_complete
            self.completed_at = time.monotonic()
            self._membership.mark_complete(process.run, is_complete=process.is_complete)
        if (outcome := process.poll()) is not None:
            self._process = None
            self._was_complete = False
            self._take_outcome(process, outcome)

    def prepare(self) -> None:
        """Have the libraries imported."""
        if self._process is None:
            self._process = PeerProcess(PeerConfig(), self._say, role="standby")

    def serve(self, announced: Announcement, config: PeerConfig) -> None:
        """Join the announced run, unless that is done. `config` has the limits for the member's whole run."""
        self.prepare()
        process = self._process
        assert process is not None
        folder = self._membership.standby_folder(announced.run)
        if process.run or process.is_leaving or is_held(folder):  # that of a killed member may still be leaving
            return
        settings = standby_settings(config) | {"mirror": True, "elector": True}
        if not config.can_serve:
            settings["relay"] = announced.relay
        settings = {"host": "0.0.0.0" if config.announce else "127.0.0.1"} | settings
        settings = peer_config_from(settings).model_dump(mode="json", exclude_unset=True, exclude={"dht_host"})
        settings["contacts"] = announced.standbys
        limit = None if config.max_disk else self._membership.default_limit()
        order = JoinOrder(invite=announced.standby_invite, run_dir=folder, settings=settings, download_limit=limit)
        process.join(announced.run, order)

    def leave(self) -> None:
        if self._process is not None:
            self._process.leave()

    def close(self) -> None:
        if self._process is not None:
            self._process.close()

    def _take_outcome(self, process: PeerProcess, outcome: LearnerOutcome) -> None:
        if outcome.failure is not None or not process.is_leaving:
            self._failures += 1
            remark = "trying again" if self._failures < ATTEMPTS else "this machine can't take over this run"
            self._say(f"the standby has stopped: {outcome.failure or 'it was told to leave'}; {remark}")
        elif outcome.is_finished and self._membership.is_awaited(process.run):
            self.waiting_result = process.run
            self._say(f"the model waits here for its owner, for up to {KEPT_DAYS} days")
