"""Where `finish --cooldown` puts the end of a run."""

import pytest

from geo_diloco.errors import ConfigError
from geo_diloco.manifest import RunManifest
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.tools.admin.finish import _propose_end


def end_of(cooldown, *, limit=0, cooldown_from=0):
    values = {"cooldown_from": cooldown_from, "learning_rate": 0.01, "tokens": limit}
    rules = {name: {"value": value} for name, value in values.items()}
    learners = [{"tokens_unmerged": 5000}, {"tokens_unmerged": 300}]
    status = RunStatus.model_validate({"tokens_total": 1000, "learners": learners, "rules": rules}, strict=False)
    return _propose_end(cooldown, 1, status, RunManifest()).changes.tokens


def test_a_cooldown_counts_from_the_tokens_that_are_trained():
    assert end_of(200) == end_of(200, limit=7000) == 6500


def test_a_cooldown_lengthens_an_earlier_cooldown_but_not_the_run():
    assert end_of(2000, limit=7000) == 7000
    assert end_of(2000, limit=7000, cooldown_from=1) == 8300
    with pytest.raises(ConfigError, match="has reached its limit"):
        end_of(2000, limit=6300)
