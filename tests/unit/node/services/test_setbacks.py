"""Which gaps count as outages."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from geo_diloco.monitoring.outlook import setback_lines
from geo_diloco.node.services.setbacks import SetbackMeter
from geo_diloco.protocol.reasons import Why
from geo_diloco.protocol.status import LearnerStatus, MissingWork

TRAINING = LearnerStatus(
    peer="a",
    host="",
    connected=True,
    step=5,
    tokens=50,
    step_time_us=1,
    loss=None,
    upload_bytes_per_s=0,
    share=None,
    doing=Why.TRAINING(),
    uplink="",
)
AWAY = replace(TRAINING, connected=False, doing=Why.AWAY())


@pytest.mark.parametrize(
    ("meanwhile", "seconds"),
    [(TRAINING, 0), (AWAY, 60), (replace(AWAY, said_goodbye=True), 0), (replace(TRAINING, doing=Why.PAUSED()), 0)],
)
def test_only_learners_that_are_lost_count_and_they_count_once(meanwhile, seconds):
    meter = SetbackMeter(None)
    for now in range(0, 100_000, 5_000):
        learner = meanwhile if 10_000 < now < 70_000 else TRAINING
        meter.observe((learner, replace(learner, peer="b")), now, has_syncer=True, is_over=False)
    info = meter.info(SimpleNamespace(missing_work=None))
    assert (info.outage_s if info else 0) == seconds


STATES = {
    "T": TRAINING,
    "A": AWAY,
    "S": replace(TRAINING, doing=Why.SILENT()),
    "G": replace(AWAY, said_goodbye=True),
    "-": replace(TRAINING, step=0, doing=Why.STARTING()),
}


@pytest.mark.parametrize(
    ("courses", "quorum", "seconds"),
    [
        (["TTTTTT", "TAAATT", "TTSSSS", "TTTAAA"], 1, 0),
        (["TAAAAA", "TTGGGG", "-----T"], 1, 0),
        (["TAATTT", "TSSSSS"], 1, 30),
        (["TAAAAA", "----TT"], 1, 40),
        (["TTTAAA"], 1, 30),
        (["TTTTTT", "TAATTT"], 2, 30),
    ],
    ids=["others train", "the last says goodbye", "all are cut off", "a newcomer ends it", "until the end", "quorum"],
)
def test_volunteers_are_missed_only_while_nothing_can_be_merged(courses, quorum, seconds):
    """A course has a volunteer's state at every tenth second."""
    meter = SetbackMeter(None)
    for tick, letters in enumerate(zip(*courses, strict=True)):
        learners = [replace(STATES[each], peer=str(number), is_volunteer=True) for number, each in enumerate(letters)]
        meter.observe(learners, 10_000 * tick, has_syncer=True, is_over=tick == 5, quorum=quorum)
    info = meter.info(SimpleNamespace(missing_work=None))
    assert (info.outage_s if info else 0) == seconds


def test_the_lines_name_a_sleep_and_missing_work_also_after_a_restart():
    meter = SetbackMeter(None)
    for now in (0, 180_000):
        meter.observe((), now, has_syncer=True, is_over=False)
    meter = SetbackMeter(meter.info(SimpleNamespace(missing_work=None)))
    outage, missing = setback_lines(meter.info(SimpleNamespace(missing_work=MissingWork(0.073, 1))))
    assert "outage" in outage and "3 min" in outage
    assert "7.3%" in missing and "1 learner did" in missing


@pytest.mark.parametrize(("step", "seconds"), [(5, 0), (6, 20)])
def test_a_volunteer_that_returns_is_not_missed_before_it_has_trained_again(step, seconds):
    """It is silent while it catches up."""
    meter = SetbackMeter(None)
    for number, (returning, other) in enumerate(zip("TAATSSST", "TTTPPPPT", strict=True)):
        first = replace(STATES[returning], is_volunteer=True, step=step if number > 2 else 5)
        second = replace(TRAINING, peer="b", is_volunteer=True, doing=Why.PAUSED() if other == "P" else Why.TRAINING())
        meter.observe((first, second), 5_000 * number, has_syncer=True, is_over=False)
    info = meter.info(SimpleNamespace(missing_work=None))
    assert (info.outage_s if info else 0) == seconds
