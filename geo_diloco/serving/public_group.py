"""Serve a run to a public group's volunteers, and keep the group's page and its record of credit across runs."""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from dataclasses import replace
from typing import TYPE_CHECKING

from geo_diloco.common.public_url import url_of_run
from geo_diloco.errors import BackupError, RunDirError
from geo_diloco.groups.folder import GroupFolder, StageRecord
from geo_diloco.groups.host import GroupHost
from geo_diloco.manifest import PeerId, RunId
from geo_diloco.monitoring.public_page.render import page_files
from geo_diloco.monitoring.public_page.summary import PublicPerson, PublicStage, PublicSummary
from geo_diloco.node.backup.location import in_thread
from geo_diloco.node.folder.credit import LEADERS_SHOWN
from geo_diloco.node.folder.person import record_public_group
from geo_diloco.node.folder.rundir import RunDir, disk_failures
from geo_diloco.node.publishing.location import PublicLocation
from geo_diloco.node.publishing.publisher import CLOSE_S, page_period_s, public_invite
from geo_diloco.runtime.storage.people import HiddenStore
from geo_diloco.runtime.wire.credit import HiddenNames
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.published import PAGE_FILE
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.serving.progress import MachineProgress

if TYPE_CHECKING:
    from geo_diloco.node.api.founder import Founder


def total_credit(stages: Sequence[StageRecord]) -> list[PublicPerson]:
    """Add up each person's tokens, and rank them. The last stage says whose names are hidden."""
    hidden = set(stages[-1].hidden)
    people: dict[str, PublicPerson] = {}
    for row in (row for stage in stages for row in stage.people):
        so_far = people.get(row.id) or PublicPerson(id=row.id, name="", machines=0)
        name = "" if row.id in hidden else row.name or so_far.name
        machines = max(so_far.machines, row.machines)
        people[row.id] = PublicPerson(id=row.id, name=name, machines=machines, tokens=so_far.tokens + row.tokens)
    return sorted(people.values(), key=lambda each: (-each.tokens, each.id))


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


class PublicRun:
    """Use it from the thread that serves the run. It writes on others, and a failure never stops the run."""

    def __init__(self, host: GroupHost, founder: Founder, say: Callable[[str], None]) -> None:
        self._host = host
        self._founder = founder
        self._say = say
        self._group = host.folder.identity().peer_id
        self._status = RunStatus.parse(founder.status())
        self._began_at = time.monotonic()
        self._written_at = -math.inf
        self._writing: Future[None] | None = None
        self._has_failed = False
        public = host.folder.read().public
        self._publish = public.publish if public else ""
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
        now = time.monotonic()
        is_due = now - self._written_at >= page_period_s(now - self._began_at)
        if is_due and (self._writing is None or self._writing.done()):
            self._written_at = now
            self._begin_writing(is_leaving=False)

    def close(self, *, goes_on: bool) -> None:
        """Leave a page that says how the run ended, or that it waits. It `goes_on` if a member has taken it over."""
        wait(filter(None, [self._writing]), CLOSE_S)
        if self._founder.failure is None:
            self._begin_writing(is_leaving=not goes_on)
            wait(filter(None, [self._writing]), CLOSE_S)

    def _begin_writing(self, *, is_leaving: bool) -> None:
        if self._founder._ctx.access.is_private:  # since `rotate-token --private`
            self._host.announce(public_invite="")
            return
        invite = public_invite(Invite.parse(RunDir(self._stage.folder).invite.read_text("utf-8")))
        self._host.announce(public_invite=replace(invite, bootstraps=(), bootstrap_urls=()).to_string())
        people, hidden, summary = self._founder._public_figures(self._status, is_leaving=is_leaving)
        facts = {"people": people, "hidden": sorted(hidden), "is_finished": bool(self._status.finished)}
        stage = self._stage.model_copy(update=facts)
        self._writing = in_thread(lambda: self._write(stage, summary))

    def _write(self, stage: StageRecord, summary: PublicSummary | None) -> None:
        folder = self._host.folder
        try:
            folder.save_stage(stage)
            if summary is not None and self._publish:
                location = PublicLocation(self._publish)
                location.claim(RunId(self._group))
                location.write_page(page_files(group_summary(summary, folder, [*self._others, stage])))
        except (BackupError, RunDirError) as error:
            if not self._has_failed:
                self._say(f"warning: the group's page is out of date, and the run goes on: {error}")
            self._has_failed = True
        else:
            self._has_failed = False


def group_summary(summary: PublicSummary, group: GroupFolder, stages: Sequence[StageRecord]) -> PublicSummary:
    """Turn the page of the last stage into the group's."""
    people = total_credit(stages)
    earlier = tuple(
        PublicStage(
            name=each.name,
            tokens=sum(row.tokens for row in each.people),
            page=f"{each.place}/{PAGE_FILE}" if each.place and each.is_finished else "",
        )
        for each in stages[:-1]
    )
    invite = group.volunteers_invite().to_string()
    leaders = people[:LEADERS_SHOWN]
    return replace(summary, group=group.name, stages=earlier, people=len(people), leaders=leaders, invite=invite)
