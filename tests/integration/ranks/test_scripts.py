"""`geo_diloco.join` on every rank of a script."""

import pytest

import geo_diloco
from geo_diloco.errors import ConfigError
from geo_diloco.node import Founder
from tests.support.forks import PYTHON
from tests.support.ranks import scripts
from tests.support.torchrun import Torchrun, run_ranks
from tests.support.without_dht import without_dht as without_dht

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def test_ranks_with_separate_folders_train_pause_leave_and_resume(founder: Founder) -> None:
    with pytest.raises(ConfigError, match="torchrun did not start this process"):
        geo_diloco.join(parallel="ddp")
    output = run_ranks(scripts.train_and_resume)
    assert "paused: maintenance (rank 1)" in output
    assert output.count("the ranks' gradients differ") == 1


@pytest.mark.parametrize("founder", [1], indirect=True)
def test_more_ranks_than_rows_and_a_long_pause(founder: Founder) -> None:
    assert "each step takes 2 batches" in run_ranks(scripts.one_row_batches_under_accelerate)


def test_a_script_with_its_own_process_group_restarts_after_an_error(founder: Founder) -> None:
    code = f"import {scripts.__name__} as scripts; scripts.fail_on_each_rank_in_turn()"
    with Torchrun("--max-restarts=2", "--no-python", PYTHON, "-c", code) as job:
        assert job.wait() == 0
        assert "ValueError: a bug on rank 0" in job.output and "ValueError: a bug on rank 1" in job.output
