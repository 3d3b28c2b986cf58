"""Select what the public may know about a run.

Only numbers, chosen names and the model's trusted answers are taken from the status. Its sentences can hold addresses,
paths and host names.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from geo_diloco.common.observability import printable
from geo_diloco.manifest import AboutSpec
from geo_diloco.monitoring.outlook import share_done, time_left
from geo_diloco.monitoring.problems import find_problems
from geo_diloco.protocol.reasons import Why
from geo_diloco.runtime.wire.status import PersonInfo, RunStatus

TRAINING_SHOWN = 24
PEOPLE_LISTED = 10_000
CURVE_POINTS_MAX = 200
ANSWER_CHARACTERS_MAX = 500

PublicState = Literal["training", "waiting", "paused", "finished"]
"""A run waits if it has too few learners, and is paused if it merges nothing for another reason."""


@dataclass(frozen=True, kw_only=True)
class PublicPerson:
    id: str
    name: str
    """Empty unless it was chosen and is not hidden."""
    machines: int
    tokens: int = 0
    tokens_per_s: int = 0


@dataclass(frozen=True, kw_only=True)
class VolunteerNeeds:
    """What a learner needs, in bytes."""

    gpu: int
    """For the weights, the gradients and the optimizer. The activations come on top."""
    memory: int
    disk: int
    download: int
    per_sweep: int
    """Sent and received together."""
    num_fragments: int
    module: str = ""
    """The Python module of a factory's model."""


@dataclass(frozen=True, kw_only=True)
class PublicStage:
    """Another run of a public group."""

    name: str
    tokens: int
    page: str
    """Relative to the group's page. Empty unless the run has finished."""


@dataclass(frozen=True, kw_only=True)
class PublicSummary:
    """The content of the page, which is also published as JSON."""

    run: str
    name: str
    state: PublicState
    updated_at: int
    parameters: int
    unit: str
    tokens: int
    tokens_goal: int | None
    progress: float | None
    """None if the run has no end."""
    seconds_left: int | None
    tokens_per_s: int
    loss_name: str
    curve: list[tuple[int, float]]
    """Merged tokens, and the loss at that point."""
    scores: dict[str, float]
    answers: list[tuple[str, str]]
    """The manifest's prompts, each with the model's answer."""
    machines_training: int
    people_training: int
    training: list[PublicPerson]
    """The fastest of the people who are training."""
    places: int | None
    waiting: int
    people: int
    leaders: list[PublicPerson]
    invite: str
    """Empty if strangers can't join."""
    about: AboutSpec
    needs: VolunteerNeeds | None
    bytes_per_hour: int | None
    """A volunteer's traffic at the run's present pace."""
    group: str = ""
    """On a public group's page, its name. `people`, `leaders` and `invite` then cover all its runs."""
    stages: tuple[PublicStage, ...] = ()
    others: tuple[PublicPerson, ...] = ()
    """Those who follow the leaders. They have a page of their own, and are not in the JSON."""


def summarize(
    status: RunStatus,
    *,
    invite: str,
    parameters: int,
    now: float,
    is_stopped: bool = False,
    about: AboutSpec | None = None,
    needs: VolunteerNeeds | None = None,
) -> PublicSummary:
    """`is_stopped` says that the syncer is leaving, and that no other peer takes over."""
    training = [] if status.finished or is_stopped else _training(status)
    state = _state(status, has_learners=bool(training), is_stopped=is_stopped)
    seconds_left = time_left(status, is_stalled=state != "training")[0]
    progress = 1.0 if status.finished else share_done(status.schedule, status.tokens_total, status.progress)
    reported = status.reported if status.is_script_run else None
    return PublicSummary(
        run=status.run,
        name=status.name,
        state=state,
        updated_at=int(now),
        parameters=parameters,
        unit=status.unit,
        tokens=status.tokens_total,
        tokens_goal=None if status.finished or status.schedule is None else status.schedule.stop_tokens or None,
        progress=progress if status.finished or status.has_end else None,
        seconds_left=None if seconds_left is None or state != "training" else round(seconds_left),
        tokens_per_s=_whole(status.activity.tokens_per_s) if state == "training" else 0,
        loss_name="Held-out loss" if reported is None else reported.selected,
        curve=_curve([(row.tokens, row.loss) for row in (status if reported is None else reported).curve]),
        scores={name: value for _, row in status.scores[-1:] for name, value in row.items() if math.isfinite(value)},
        answers=_answers(status),
        machines_training=sum(each.machines for each in training),
        people_training=len(training),
        training=training[:TRAINING_SHOWN],
        places=status.places,
        waiting=status.num_waiting,
        people=status.credit.people,
        leaders=[_leader(each) for each in status.credit.leaders],
        invite="" if status.finished else invite,
        about=about or AboutSpec(),
        needs=needs,
        bytes_per_hour=_bytes_per_hour(status, needs) if needs is not None and state == "training" else None,
    )


def public_people(ranked: Sequence[tuple[str, str, int, int]]) -> tuple[PublicPerson, ...]:
    """Convert as many rows of id, name, tokens and machines as a page lists."""
    rows = ranked[:PEOPLE_LISTED]
    return tuple(PublicPerson(id=key, name=name, tokens=tokens, machines=count) for key, name, tokens, count in rows)


def _bytes_per_hour(status: RunStatus, needs: VolunteerNeeds) -> int | None:
    ages = [each.age_s for each in status.timeline if each.age_s is not None]
    if len(ages) <= needs.num_fragments or max(ages) == min(ages):
        return None
    sweeps_per_s = (len(ages) - 1) / needs.num_fragments / (max(ages) - min(ages))
    return round(3600 * sweeps_per_s * needs.per_sweep)


def _state(status: RunStatus, *, has_learners: bool, is_stopped: bool) -> PublicState:
    if status.finished:
        return "finished"
    if is_stopped:
        return "paused"
    stalls = {each.code for each in find_problems(status) if each.severity == "stalled"}
    if not has_learners or "below_quorum" in stalls:
        return "waiting"
    return "paused" if stalls else "training"


def _training(status: RunStatus) -> list[PublicPerson]:
    """Return the people whose machines are training, the fastest first."""
    people: dict[str, PublicPerson] = {}
    for learner in status.learners:
        if learner.connected and learner.state == Why.TRAINING.name:
            so_far = people.get(learner.person) or PublicPerson(id=learner.person, name="", machines=0)
            people[learner.person] = PublicPerson(
                id=learner.person,
                name=learner.public_name,
                machines=so_far.machines + 1,
                tokens_per_s=so_far.tokens_per_s + _whole(learner.tokens_per_s),
            )
    return sorted(people.values(), key=lambda each: -each.tokens_per_s)


def _answers(status: RunStatus) -> list[tuple[str, str]]:
    """Anybody may be asked to measure in a young run, and could send any text."""
    texts = next((each.texts for each in reversed(status.answers) if each.is_trusted), [])
    shown = ["\n".join(map(printable, each[:ANSWER_CHARACTERS_MAX].expandtabs(4).splitlines())) for each in texts]
    return list(zip(status.prompts, shown, strict=False))


def _leader(person: PersonInfo) -> PublicPerson:
    return PublicPerson(id=person.id, name=person.name, machines=person.machines, tokens=person.tokens)


def _curve(points: list[tuple[int, float]]) -> list[tuple[int, float]]:
    """Return an even sample of the finite points, with the first and the last."""
    finite = [(tokens, round(loss, 5)) for tokens, loss in points if math.isfinite(loss)]
    if len(finite) <= CURVE_POINTS_MAX:
        return finite
    return [finite[i * (len(finite) - 1) // (CURVE_POINTS_MAX - 1)] for i in range(CURVE_POINTS_MAX)]


def _whole(rate: float | None) -> int:
    return round(rate) if rate is not None and math.isfinite(rate) else 0
