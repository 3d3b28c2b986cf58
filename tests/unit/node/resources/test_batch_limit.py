"""An amended batch stays within a machine's memory."""

from dataclasses import replace
from io import StringIO

import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig
from geo_diloco.manifest import DataSpec
from geo_diloco.node.resources.batch_limit import BatchLimit
from tests.support.node.large_run import MANIFEST

RUN = replace(MANIFEST, data=DataSpec(batch_size=8, sequence_length=2048))
ROW_BYTES = 32 * 2048


@pytest.mark.parametrize(
    ("wanted", "room", "taken"), [(None, 0, 8), (4, 0, 4), (100, 100, 100), (65536, 3000, 2048), (65536, 0, 8)]
)
def test_a_batch_is_halved_until_it_fits_but_not_below_the_manifests(wanted, room, taken):
    output = StringIO()
    limit = BatchLimit(RUN, PeerConfig(), lambda size, processes: size <= room * ROW_BYTES, EventLog(stream=output))
    assert limit.rows(wanted) == taken
    assert ("--max-memory" in output.getvalue()) == (taken < (wanted or 0))


def test_the_memory_that_a_batch_has_taken_does_not_shrink_the_next():
    answers = iter([True])
    limit = BatchLimit(RUN, PeerConfig(), lambda size, processes: next(answers, False), EventLog(stream=StringIO()))
    assert [limit.rows(64), limit.rows(64)] == [64, 64]
