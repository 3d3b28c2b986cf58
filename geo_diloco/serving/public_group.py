"""Serve a run to a public group's volunteers, and keep the group's page and its record of credit across runs."""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from geo_diloco.common.public_url import url_of_run
from geo_diloco.errors import BackupError, RunDirError, SlowError
from geo_diloco.groups.folder import GroupFolder, StageRecord
from geo_diloco.groups.history import GroupHistory
from geo_diloco.groups.host import GroupHost
from geo_diloco.manifest import PeerId, RunId
from geo_diloco.models.stages import everybody_in
from geo_diloco.monitoring.public_page.render import page_files
from geo_diloco.monitoring.public_page.summary import PublicStage, PublicSummary, public_people
from geo_diloco.node.backup.location import in_thread
from geo_diloco.node.folder.credit import LEADERS_SHOWN
from geo_diloco.node.folder.person import record_public_group
from geo_diloco.node.folder.rundir import RunDir, disk_failures
from geo_diloco.node.publishing.location import PublicLocation
from geo_diloco.node.publishing.publisher import CLOSE_S, page_period_s, public_invite
from geo_diloco.runtime.storage.people import HiddenStore
from geo_diloco.runtime.wire.credit import HiddenNames, PersonRow
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.published import GROUP_FILE, PAGE_FILE
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.serving.progress import MachineProgress

if TYPE_CHECKING:
    from geo_diloco.node.api.founder import Founder
    from geo_diloco.node.api.standby import Standby


def publishing_settings(group: GroupFolder, run: str) -> dict[str, str]:
    """Return where the founder of a run publishes. `run` is empty if it is new."""
    public = group.read().public
    if public is None or not public.publish:
        return {}
    place = next((each.place for each in group.stages() if each.run == run), "") or f"run-{secrets.token_hex(4)}"
    return {name: url_of_run(url, place) for name, url in public.model_dump().items()}


def volunteers_row(status: RunStatus) -> MachineProgress:
    members = {each.peer for each in status.access.peers if each.name} if status.access else set()
    learners = [each for each in status.learners if each.connected and each.peer not in members]
    waiting = f", {status.num_waiting} waiting for a place" if status.num_waiting else ""
    rate = sum(each.tokens_per_s for each in learners)
    return MachineProgress(name="volunteers", state=f"{len(learners)} in the run{waiting}", tokens_per_s=rate)


class _PageWriter:
    """Runs one write at a time, on another thread. A failure never stops the run."""

    def __init__(self, publish: str, say: Callable[[str], None]) -> None:
        self.location = PublicLocation(publish)
        self.has_failed = False
        self._say = say
        self._began_at = time.monotonic()
        self._written_at = -math.inf
        self._writing: Future[None] | None = None

    @property
    def is_idle(self) -> bool:
        return self._writing is None or self._writing.done()

    @property
    def is_due(self) -> bool:
        now = time.monotonic()
        return self.is_idle and now - self._written_at >= page_period_s(now - self._began_at)

    def begin(self, write: Callable[[], None]) -> None:
        self._written_at = time.monotonic()
        self._writing = in_thread(lambda: self._attempt(write))

    def wait(self) -> None:
        wait(filter(None, [self._writing]), CLOSE_S)

    def _attempt(self, write: Callable[[], None]) -> None:
        try:
            write()
        except (BackupError, RunDirError) as error:
            if not self.has_failed:
                self._say(f"warning: the group's page is out of date, and the run goes on: {error}")
            self.has_failed = True
        else:
            self.has_failed = False


class PublicRun:
    """Use it from the thread that serves the run."""

    def __init__(self, host: GroupHost, founder: Founder, say: Callable[[str], None]) -> None:
        self._host = host
        self._founder = founder
        self._group = host.folder.identity().peer_id
        self._status = RunStatus.parse(founder.status())
        with host.folder.editing() as record:
            record.is_closed &= bool(self._status.finished)
        public = record.public
        self._publish = public.publish if public else ""
        self._page = _PageWriter(self._publish, say)
        self._history: GroupHistory | None = None
        """As it was last published."""
        info = founder.info
        stages = host.folder.stages()
        self._others = [each for each in stages if each.run != info.run]
        folder = info.run_dir.absolute()
        place = founder._ctx.public_url.rpartition("/")[2] if self._publish else ""
        self._stage = StageRecord(
            run=info.run, name=info.name, place=place, folder=folder, founder=info.peer, served_at=time.time()
        )
        record_public_group(folder, self._group)
        if stages and stages[-1].run != info.run:
            self._hide(stages[-1].hidden_now())
        self.update(self._status)
        if public and self._publish:
            say(f"volunteers join at {public.public_url}/{PAGE_FILE}")

    def _hide(self, ids: frozenset[str]) -> None:
        """A name that was hidden in the last run stays so."""
        stage = self._stage
        store = HiddenStore(stage.folder, run=stage.run, owner=PeerId(stage.founder))
        if not ids <= store.ids:
            hidden = HiddenNames(serial=store.serial + 1, ids=sorted(ids | store.ids))
            store.offer(hidden.signed(Identity.load_or_create(RunDir(stage.folder).key), run=stage.run))
            with disk_failures(stage.folder):
                store.sync()

    def update(self, status: RunStatus) -> None:
        """`status` is the syncer's, if there is one."""
        self._status = status
        if self._page.is_due:
            self._begin_writing(is_leaving=False)

    def close(self, *, goes_on: bool) -> None:
        """Leave a page that says how the run ended, or that it waits. It `goes_on` if a member has taken it over."""
        self._page.wait()
        if self._founder.failure is None:
            self._begin_writing(is_leaving=not goes_on)
            self._page.wait()

    def _begin_writing(self, *, is_leaving: bool) -> None:
        if self._founder._ctx.access.is_private:  # since `rotate-token --private`
            self._host.announce(public_invite="")
            return
        invite = public_invite(Invite.parse(RunDir(self._stage.folder).invite.read_text("utf-8")))
        self._host.announce(public_invite=replace(invite, bootstraps=(), bootstrap_urls=()).to_string())
        people, hidden, summary = self._founder._public_figures(self._status, is_leaving=is_leaving)
        facts = {"people": people, "hidden": sorted(hidden), "is_finished": bool(self._status.finished)}
        stage = self._stage.model_copy(update=facts)
        self._page.begin(lambda: self._write(stage, summary))

    def _write(self, stage: StageRecord, summary: PublicSummary | None) -> None:
        folder = self._host.folder
        folder.save_stage(stage)
        if summary is None or not self._publish:
            return
        if self._history is None or self._page.has_failed:
            self._page.location.claim(RunId(self._group))
        history = group_history(folder, [*self._others, stage])
        files = page_files(group_summary(summary, history, stage.people, stage.hidden))
        if history != self._history or self._page.has_failed:
            files[GROUP_FILE] = history.model_dump_json()
        self._page.location.write_page(files)
        self._history = history


class MemberPage:
    """Keeps the group's page while a member's standby is the syncer. Use it from the thread that waits for that."""

    def __init__(self, publish: str, say: Callable[[str], None]) -> None:
        self._page = _PageWriter(publish, say)
        self._has_written_end = False

    def update(self, standby: Standby) -> None:
        page = self._page
        is_finished = standby.is_finished
        is_due = page.is_due
        if is_finished:
            is_due = is_due and page.has_failed if self._has_written_end else page.is_idle
        if not (is_due and standby._writes_page):
            return
        self._has_written_end = is_finished
        with suppress(SlowError):  # a busy standby is asked again
            people, hidden, summary = standby._public_figures(RunStatus.parse(standby.status()), is_leaving=False)
            assert summary is not None
            page.begin(lambda: self._write(summary, people, hidden))

    def _write(self, summary: PublicSummary, people: list[PersonRow], hidden: Collection[str]) -> None:
        """The owner may have gone on to another run, whose page must stay."""
        location = self._page.location
        history = GroupHistory.parse(location.read_page(GROUP_FILE))
        if history is not None and history.run == summary.run:
            location.write_page(page_files(group_summary(summary, history, people, hidden)))


def group_history(group: GroupFolder, stages: Sequence[StageRecord]) -> GroupHistory:
    """The last stage is the current one, and says whose names are hidden."""
    *earlier, current = stages
    shown = tuple(
        PublicStage(
            name=each.name,
            tokens=sum(row.tokens for row in each.people),
            page=f"{each.place}/{PAGE_FILE}" if each.place and each.is_finished else "",
        )
        for each in earlier
    )
    people = everybody_in((each.people for each in earlier), set(current.hidden))
    invite = "" if group.read().is_closed else group.volunteers_invite().to_string()
    return GroupHistory(run=current.run, name=group.name, invite=invite, stages=shown, people=people)


def group_summary(
    summary: PublicSummary, history: GroupHistory, people: Sequence[PersonRow], hidden: Collection[str]
) -> PublicSummary:
    """Turn the page of the current stage, which has these people, into the group's."""
    everybody = everybody_in([history.people, people], set(hidden))
    listed = public_people(everybody)
    summary = replace(summary, group=history.name, stages=history.stages, invite=history.invite)
    return replace(summary, people=len(everybody), leaders=list(listed[:LEADERS_SHOWN]), others=listed[LEADERS_SHOWN:])
