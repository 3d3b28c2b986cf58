"""Select the planning rules of a run."""

from __future__ import annotations

from geo_diloco.manifest import RunRules
from geo_diloco.planning.rules.fine_tunes import FineTune
from geo_diloco.planning.rules.kind import RunKind
from geo_diloco.planning.rules.pretraining import Pretraining
from geo_diloco.planning.rules.released import ReleasedPretraining, ReleasedRun
from geo_diloco.planning.rules.scripts import ScriptRun


def kind_of(rules: RunRules) -> RunKind:
    if rules.script is not None:
        return ScriptRun(rules)
    if not rules.keeps_quality:
        return ReleasedRun(rules)
    if not rules.is_from_scratch:
        return FineTune(rules)
    return Pretraining(rules) if rules.plans_for_usual_fleet else ReleasedPretraining(rules)
