"""Where `finish --cooldown` puts the end of a run."""

from geo_diloco.manifest import RunManifest
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.tools.admin.finish import _propose_end


def test_a_cooldown_counts_from_the_tokens_that_are_trained():
    rules = {"cooldown_from": {"value": 0}, "learning_rate": {"value": 0.01}}
    learners = [{"tokens_unmerged": 5000}, {"tokens_unmerged": 300}]
    status = RunStatus.model_validate({"tokens_total": 1000, "learners": learners, "rules": rules}, strict=False)
    assert _propose_end(200, 1, status, RunManifest()).changes.tokens == 6500
