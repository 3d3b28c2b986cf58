"""Read how earlier releases stored a run's plan, and the marks in its manifest that say how to plan."""

from __future__ import annotations

from dataclasses import replace

from geo_diloco.manifest import PeerId, RunManifest
from geo_diloco.protocol.events import ChainBase
from geo_diloco.protocol.messages import PlanChange, Snapshot
from geo_diloco.protocol.plan import FleetPlan, OwnBatch, OwnStep

_BUDGET_ASSET = "plan/adaptive-budget"
_USUAL_FLEET_ASSET = "plan/usual-fleet"


def with_plan_fields(stored: RunManifest) -> RunManifest:
    """Set the fields for which two assets once stood. The result has the stored manifest's bytes and id."""
    assets = {asset.name for asset in stored.assets}
    manifest = stored
    if _BUDGET_ASSET in assets and stored.adaptive is not None:
        manifest = replace(manifest, adaptive=replace(stored.adaptive, tokens=stored.stop.tokens))
    if _USUAL_FLEET_ASSET in assets:
        manifest = replace(manifest, plans_for_usual_fleet=True)
    return stored if manifest is stored else manifest.stored_as(stored.canonical_bytes())


def with_own_steps[T](record: T) -> T:
    """Bring the plan in an entry, a snapshot or a base into today's form. Other records are returned as they are."""
    if isinstance(record, ChainBase) and record.position.plan is not None:
        return replace(record, position=replace(record.position, plan=_split_steps(record.position.plan)))
    if isinstance(record, PlanChange | Snapshot) and record.plan is not None:
        return replace(record, plan=_split_steps(record.plan))
    return record


def _split_steps(plan: FleetPlan) -> FleetPlan:
    """`own_batches` once listed a learner twice: in sequences, and then in tokens."""
    batches: dict[PeerId, OwnBatch] = {}
    steps = list(plan.own_steps)
    for each in plan.own_batches:
        if each.peer in batches:
            steps.append(OwnStep(each.peer, each.batch_size))
        else:
            batches[each.peer] = each
    return replace(plan, own_batches=tuple(batches.values()), own_steps=tuple(steps))
