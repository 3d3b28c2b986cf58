"""Logs changes and a progress line every minute, so that a healthy peer does not look stuck.

These lines are for people. Programs should read the status instead.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from geo_diloco import system
from geo_diloco.common.observability import EventLog
from geo_diloco.common.retry import at_most
from geo_diloco.common.wording import brief_text_of, text_of
from geo_diloco.config.quantities import tokens_text
from geo_diloco.manifest import RunRules
from geo_diloco.monitoring.outlook import setback_lines, share_done, share_text
from geo_diloco.monitoring.problems import silence_text, silent_sites
from geo_diloco.node.folder.finished import save_setbacks, saved_setbacks
from geo_diloco.node.folder.rundir import RunDir, export_command
from geo_diloco.node.services.setbacks import SetbackMeter
from geo_diloco.protocol.effects import TokensMerged
from geo_diloco.protocol.metrics import selected_metric, signed
from geo_diloco.protocol.reasons import Reason, Why
from geo_diloco.protocol.status import LearnerStatus, PeerStatus, Waiting
from geo_diloco.runtime.driver import Driver
from geo_diloco.runtime.wire.plan_text import worth_text
from geo_diloco.runtime.wire.status import PlanInfo, RunStatus, learner_infos, schedule_info

POLL_S = 5.0
FIRST_S = 10.0
EVERY_S = 60.0
NAMED_MAX = 4
"""The most learners that are named in one line about joining or leaving."""


class ProgressLogger:
    """Polls the state machine on the event loop and writes progress to the log."""

    def __init__(
        self,
        driver: Driver,
        log: EventLog,
        *,
        folder: Path,
        may_serve: bool,
        is_connected: Callable[[], bool],
        has_adapter: bool = False,
        why_full: Callable[[], str] = lambda: "",
        relay_problem: Callable[[], str] = lambda: "",
    ) -> None:
        """Create a logger.

        `is_connected` returns whether the syncer is connected. `why_full` returns why the disk is full, or "".
        """
        self._driver = driver
        self._log = log
        self._folder = folder
        self._may_serve = may_serve
        self._has_adapter = has_adapter
        self._is_connected = is_connected
        self._why_full = why_full
        self._begun_at = driver.now()
        self._next_at = self._begun_at + FIRST_S * 1000
        self._serves: bool | None = None
        """Whether this peer was the syncer at the last poll. None before the first."""
        self._connected: dict[str, str] | None = None
        """The display name of each connected learner at the last poll, or None if they have not been polled."""
        self._commits = -1
        """The commit count at the last periodic line."""
        self._has_logged_first_commit = False
        self._silent: set[str] = set()
        self._schedule = ""
        """The sync interval and the codecs at the last poll as syncer."""
        self.relay_problem = relay_problem
        """Returns why this peer is not registered at its relay, if it has one."""
        self.setbacks = SetbackMeter(saved_setbacks(RunDir(folder)))
        self.num_rounds = 0
        """The rounds that merged this learner's work since this process started."""

    def merged(self, effect: TokensMerged) -> None:
        """Count a round that merged this learner's work. Negative tokens mean that a reform abandoned such a round."""
        if effect.tokens:
            self.num_rounds += 1 if effect.tokens > 0 else -1

    async def run(self) -> None:
        """Log progress until the run is finished or the task is cancelled."""
        ledger = self._driver.core.ledger
        self._next_at = self._driver.now() + FIRST_S * 1000  # starting may have taken long
        self._observe_outages()
        while ledger.finished is None:
            self.poll()
            async with at_most(POLL_S):
                await self._driver.wait_until(lambda: self._driver.core.ledger.finished is not None)
            ledger = self._driver.core.ledger
            self._observe_outages()
        core = self._driver.core
        if core.serves and (setbacks := self.setbacks.info(core.status(self._driver.now()))):
            save_setbacks(RunDir(self._folder), ledger.seq, setbacks, self._log)
        for line in self.end_lines():
            self._log.note("finished", line)

    def _observe_outages(self) -> None:
        core = self._driver.core
        now = self._driver.now()
        if self._may_serve:
            status = core.status(now)
            self.setbacks.observe(
                status.learners if core.serves else (),
                now,
                has_syncer=core.serves or self._is_connected(),
                is_over=core.ledger.finished is not None,
                quorum=status.rules.sync.quorum,
            )

    def poll(self) -> None:
        """Log the changes since the last poll, and the periodic line if it is due."""
        now, core = self._driver.now(), self._driver.core
        is_due = now >= self._next_at
        was_serving, self._serves = self._serves, core.serves
        if not (is_due or was_serving or self._serves):
            return
        status = core.status(now)
        if self._serves != was_serving:
            self._connected = None
            if self._serves and was_serving is False:
                self._log.note("syncer", "this peer is now the syncer", resolves=("link", "election"))
        if self._serves:
            self._log_learner_changes(status.learners)
            self._log_silence(status)
            self._log_first_commit(status)
            self._log_schedule_change(status.rules)
            self._commits = status.num_commits if self._commits < 0 else self._commits
        if is_due:
            self._next_at = now + EVERY_S * 1000
            self._log.note("run", self._text(status))
            self._commits = status.num_commits

    # ---- what changed ----

    def _log_learner_changes(self, learners: tuple[LearnerStatus, ...]) -> None:
        connected: dict[str, str] = {each.peer: each.host or each.peer[:8] for each in learners if each.connected}
        before, self._connected = self._connected or {}, connected
        for changed, verb in (
            ([connected[peer] for peer in connected if peer not in before], "joined"),
            ([before[peer] for peer in before if peer not in connected], "left"),
        ):
            names = [*changed[:NAMED_MAX], f"{len(changed) - NAMED_MAX} more"][: len(changed)]
            if names:
                self._log.note("learners", f"{', '.join(names)} {verb}; {_plural(len(connected), 'learner')} now")

    def _log_silence(self, status: PeerStatus) -> None:
        """Name the sites that have fallen silent. A group's owner sees them in the view of the run instead."""
        plan = PlanInfo(resting=sorted(status.plan.resting)) if status.plan else None
        schedule = schedule_info(status.rules, status.deadline_ms)
        shown = RunStatus(learners=learner_infos(status), plan=plan, schedule=schedule)
        silent = silent_sites(shown)
        if new := [each for each in silent if each.peer not in self._silent]:
            self._log.note("learners", silence_text(shown, new))
        self._silent = {each.peer for each in silent}

    def _log_first_commit(self, status: PeerStatus) -> None:
        if self._commits == 0 < status.num_commits and not self._has_logged_first_commit:
            self._log.note("run", f"{_plural(status.num_commits, 'commit')}: learners' work is being merged")
            self._has_logged_first_commit = True

    def _log_schedule_change(self, rules: RunRules) -> None:
        codecs = f"{rules.codec_up.name} contributions and {rules.codec_down.name} updates"
        schedule = f"every {rules.sync.interval_steps} steps, with {codecs}"
        if self._schedule and schedule != self._schedule:
            self._log.note("plan", f"fragments are now merged {schedule}")
        self._schedule = schedule

    # ---- the periodic line ----

    def _text(self, status: PeerStatus) -> str:
        run = f"{_done_text(status)}, {_plural(status.num_commits, 'commit')}"
        if problem := self.relay_problem():
            return f"{run}; only this peer's own network can reach it, because {problem}"
        if self._serves:
            learners = self._learners_text(status), worth_text(status)
            return "; ".join(filter(None, (run, *learners, self._loss_text(status), self._stall_text(status))))
        if status.training is not None:
            rounds = f"took part in {_plural(self.num_rounds, 'round')}"
            if status.rules.script is not None and (reported := self._loss_text(status)):
                run += f"; {reported}"
            return f"{self._training_text(status)}, {rounds}; {run}; {self._syncer_text(status)}"
        if not self._may_serve:
            return f"following; {run}; {self._syncer_text(status)}"
        if self._is_connected() or status.election is None:
            state = {
                True: "ready to take over",
                False: "but unreachable: check its firewall and --announce, or its relay",
                None: "not yet reached by the syncer",
            }[status.election.dialled if status.election else None]
            return f"a standby, {state}; {run}; {self._syncer_text(status)}"
        return f"a standby that reaches no syncer: {brief_text_of(status.election.candidacy)}; {run}"

    def _learners_text(self, status: PeerStatus) -> str:
        connected = [each for each in status.learners if each.connected]
        if not connected:
            invite = self._folder / "invite-learner.txt"  # never suggest invite.txt, which lets its holder serve
            where = f"the invite in {system.quote(str(invite))}" if invite.exists() else "an invite from the owner"
            return f"no learners are connected: they can join with {where}"
        heard = [each for each in connected if each.doing.code != Why.SILENT.name]
        rate = sum(each.tokens_per_s or 0 for each in heard)
        silent = f", and {len(connected) - len(heard)} silent" if len(heard) < len(connected) else ""
        return f"{_plural(len(heard), 'learner')}{f' at {rate} {_unit(status)}/s' if rate else ''}{silent}"

    def _loss_text(self, status: PeerStatus) -> str:
        """Describe the newest held-out loss, unless a rollback has discarded the weights that it measured."""
        rollback = max((head.rollback for head in self._driver.core.ledger.heads), default=0)
        is_current = status.heldout and status.heldout[-1][0] >= rollback
        if is_current and (script := status.rules.script) is not None:
            return f"learners report {selected_metric(script)} {signed(script, status.heldout[-1][1]):.4g}"
        return f"held-out loss {status.heldout[-1][1]:.4f}" if is_current else ""

    def _stall_text(self, status: PeerStatus) -> str:
        if status.num_commits != self._commits or not status.waiting or not status.learners:
            return ""
        waits = [_wait_text(each) for each in status.waiting if each.due_ms is None]
        if why := "waiting for the disk" if self._why_full() else next(iter(waits), ""):
            return f"no commit {'in the last minute' if status.num_commits else 'yet'}: {why}"
        return f"the next round is due in {min(each.due_ms or 0 for each in status.waiting) / 1000:.0f} s"

    def _training_text(self, status: PeerStatus) -> str:
        training = status.training
        assert training is not None
        loss = "" if training.loss is None else f", loss {training.loss:.4f}"
        return f"step {training.step}{loss}, {training.tokens} {_unit(status)}"

    def _syncer_text(self, status: PeerStatus) -> str:
        opened = self._driver.core.election.opened
        if opened is None or opened.syncer == self._driver.core.peer or not self._is_connected():
            if status.training is None:
                return "not connected to a syncer"
            return f"not connected to a syncer, training {'waits' if status.training.is_waiting else 'continues'}"
        return f"{opened.syncer[:8]} is the syncer"

    # ---- the end ----

    def end_lines(self) -> list[str]:
        """Return a summary of the finished run, with the command that exports its model."""
        status = self._driver.core.status(self._driver.now())
        merged = f"{_plural(status.num_commits, 'commit')}, {status.tokens_total:,} {_unit(status)} merged"
        parts = [f"the run is finished ({text_of(status.finished or '')}): {merged}"]
        if status.rules.script is not None:
            if reported := self._loss_text(status):
                parts.append(f"{reported} before the last merge")
        elif status.heldout and (not status.totals or status.heldout[-1][0] >= status.totals[-1].seq):
            parts.append(f"final {self._loss_text(status)}")
        elif status.heldout:
            parts.append("the syncer is measuring the final held-out loss, which `geo-diloco status` will show")
        parts += setback_lines(self.setbacks.info(status))
        if status.training is not None:
            parts.append(f"this learner: {self._training_text(status)}")
        if not self._may_serve:  # this folder may lack the last commits or the final loss
            command = f"geo-diloco export{' --merge' if self._has_adapter else ''}"
            where = "on the machine of the founder, or of a standby that took over"
            return [*parts, f"the model: run `{command}` {where}"]
        return [*parts, f"the model: {export_command(self._folder, has_adapter=self._has_adapter)}"]


def _done_text(status: PeerStatus) -> str:
    rule = schedule_info(status.rules)
    if not (rule.has_end or status.progress):
        return f"{tokens_text(status.tokens_total)} {_unit(status)} are merged"
    return f"{share_text(share_done(rule, status.tokens_total, status.progress))} of the run is done"


def _unit(status: PeerStatus) -> str:
    return "tokens" if status.rules.script is None else "samples"


def _wait_text(waiting: Waiting) -> str:
    if isinstance(waiting.reason, Reason) and waiting.reason.code == Why.BELOW_QUORUM.name:
        return "waiting for learners to send their work"
    return f"fragment {waiting.fragment} waits: {brief_text_of(waiting.reason)}"


def _plural(number: int, what: str) -> str:
    return f"{number} {what}" if number == 1 else f"{number} {what}s"
