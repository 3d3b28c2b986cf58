"""The examples run as they stand, as a reader would run them, and what they train gets better."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest

import geo_diloco
from geo_diloco.manifest import StopSpec
from tests.support.examples import example
from tests.support.tiers import weekly
from tests.support.waiting import LIMIT_S

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]

_LOSS = re.compile(r"held-out (?:loss|.*?) of Theta ([0-9.]+)")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["02_dense.py", *weekly("03_mixture_of_experts.py", "04_vision.py")])
@pytest.mark.paced
def test_each_model_family_learns(repository: Path, name: str) -> None:
    """These are the examples at their full length. test_published_code.py runs each for a few steps."""
    losses = [float(loss) for loss in _LOSS.findall(example(repository, name))]
    assert len(losses) >= 2, losses
    assert losses[-1] < 0.75 * losses[0], losses


@pytest.mark.slow
@pytest.mark.paced
def test_the_vision_language_model_learns_captions_and_text(repository):
    said = example(repository, "09_vision_language.py")
    assert float(re.findall(r"caption accuracy: (.*)", said)[0]) > 0.8
    assert float(re.findall(r"text loss: (.*)", said)[0]) < 3.5


@pytest.mark.slow
def test_the_script_that_joins_a_run_trains_until_it_is_done(repository: Path, tmp_path: Path) -> None:
    dense = geo_diloco.load_manifest(repository / "examples" / "dense.toml")
    short = replace(dense, stop=StopSpec(commits=6))
    with geo_diloco.found(short, run_dir=tmp_path / "founder") as founder:
        said = example(repository, "01_join_a_run.py", founder.invite)
        assert founder.wait_finished(timeout_s=LIMIT_S)
    assert re.search(r"done after \d+ steps, \d+ tokens: 6 commits made", said), said
