"""Real processes in lockstep reach the weights of `examples/reference.py`."""

import pytest
from safetensors.torch import load_file

import geo_diloco
from geo_diloco.node import export
from tests.support.peers import Peers
from tests.support.reference_algorithm import (
    ROUNDING,
    ROWS,
    distance,
    initial_model,
    lockstep_settings,
    manifest_of,
    reference,
    trained_by,
)
from tests.support.waiting import LIMIT_S
from tests.support.without_dht import without_dht as without_dht

pytestmark = pytest.mark.integration


def test_a_real_run_in_lockstep_exports_the_weights_of_the_example(tmp_path):
    settings = lockstep_settings()
    names = [str(rows) for rows in ROWS]
    with geo_diloco.found(manifest_of(settings), run_dir=tmp_path / "founder") as founder, Peers(tmp_path) as peers:
        for name in names:
            peers.start(name, founder.invite, tmp_path / name, name, module="tests.support.reference_algorithm")
        assert founder.wait_finished(timeout_s=LIMIT_S), founder.status()
        assert [peers.ended(name) for name in names] == [0] * len(names)
    export(tmp_path / "founder", tmp_path / "export")
    exported = initial_model()
    exported.load_state_dict(load_file(tmp_path / "export" / "model.safetensors"))
    assert distance(trained_by(reference, settings), exported) < ROUNDING
