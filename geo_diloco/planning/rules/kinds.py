"""Select the planning rules of a run."""

from __future__ import annotations

from geo_diloco.manifest import RunRules
from geo_diloco.planning.rules.fine_tunes import FineTune
from geo_diloco.planning.rules.fixed_momentum import FixedMomentumRun
from geo_diloco.planning.rules.kind import RunKind
from geo_diloco.planning.rules.pretraining import Pretraining
from geo_diloco.planning.rules.scripts import ScriptRun


def kind_of(rules: RunRules) -> RunKind:
    if rules.script is not None:
        return ScriptRun(rules)
    if not rules.keeps_quality:
        return FixedMomentumRun(rules)
    return Pretraining(rules) if rules.is_from_scratch else FineTune(rules)
