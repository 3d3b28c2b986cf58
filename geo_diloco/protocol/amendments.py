"""Define the settings that the owner may change during a run, and compute the rules that result.

The rules in force are a pure function of the manifest and the chain's amendments and plan, so all peers with the same
entries use the same rules. An amendment is numbered and names its run and branch, so it cannot be replayed elsewhere.

A ledger keeps only the amendments that still determine a value or the order of the data, each with the owner's
signature. A snapshot can therefore carry them without its author being trusted.
"""

from __future__ import annotations

import dataclasses
import typing
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from geo_diloco.manifest import (
    CODEC_CHOICES_MAX,
    OPTIONAL,
    SOURCES_MAX,
    WEIGHT_MAX,
    BranchId,
    CodecSpec,
    PeerId,
    RunId,
    RunRules,
    Seq,
)
from geo_diloco.manifest.codecs import DENSITY_MAX, DENSITY_MIN
from geo_diloco.protocol.access import AccessPolicy, why_not_policy
from geo_diloco.protocol.plan import PLANNED_CODEC, FleetPlan, rules_with_plan
from geo_diloco.protocol.reasons import Code, Reason, Why

_MESSAGE_INTEGER_MAX = (1 << 53) - 1
"""The largest integer in a message. A manifest allows larger ones."""
REWEIGHTINGS_MAX = 100
EXCLUDED_CHARACTERS_MAX = 4096
"""With these limits, the amendments that a ledger keeps fit into a snapshot."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Amendable:
    """What a field of `Changes` declares about its setting."""

    section: str
    """The manifest's section. Empty for the codecs, which are at its top level."""
    limits: Mapping[str, float]
    """The allowed range in manifests and amendments: a lower limit `ge` or `gt`, and an upper one `le` or `lt`."""
    at_limit: Code[()] | None
    """The reason for refusing a value that equals `gt` or `lt`, if it has its own."""
    kind: type = object
    """The type of a value, taken from the field's annotation."""


def _amendable(section: str, *, is_omitted: bool = True, at_limit: Code[()] | None = None, **limits: float) -> Any:
    """Declare a field of `Changes`. A new one must be omitted while unset, so that stored data keeps its digests."""
    declared = {"amendable": Amendable(section=section, limits=limits, at_limit=at_limit)}
    if not is_omitted:
        return dataclasses.field(default=None, metadata=declared)
    return dataclasses.field(default=None, metadata=declared | OPTIONAL, repr=False)


@dataclass(frozen=True, kw_only=True, slots=True)
class Changes:
    """The settings that an amendment changes, named as in the manifest. None leaves a setting unchanged."""

    commits: int | None = _amendable("stop", is_omitted=False, ge=0, le=1 << 62)
    tokens: int | None = _amendable("stop", is_omitted=False, ge=0, le=1 << 62)
    minutes: float | None = _amendable("stop", is_omitted=False, ge=0.0, le=1e7)
    eta: float | None = _amendable("outer", is_omitted=False, gt=0.0, le=10.0, at_limit=Why.ETA_OR_MU_INVALID)
    mu: float | None = _amendable("outer", is_omitted=False, ge=0.0, lt=1.0, at_limit=Why.ETA_OR_MU_INVALID)
    quorum: int | None = _amendable("sync", is_omitted=False, ge=1, le=1024)
    grace: bool | None = _amendable("sync", is_omitted=False)
    grace_gamma: float | None = _amendable("sync", is_omitted=False, ge=0.0, le=1.0)
    codec_up: CodecSpec | None = _amendable("", is_omitted=False)  # noqa: RUF009
    codec_up_choices: tuple[CodecSpec, ...] | None = _amendable("", is_omitted=False)
    """The complete new list of alternatives. An empty tuple allows only `codec_up`."""
    codec_down: CodecSpec | None = _amendable("", is_omitted=False)  # noqa: RUF009
    learning_rate: float | None = _amendable("inner", gt=0.0, le=10.0, at_limit=Why.LEARNING_RATE_ZERO)
    interval_steps: int | None = _amendable("sync", ge=1, le=1_000_000)
    every_seconds: float | None = _amendable("evaluation", ge=0.0, le=1e6)
    sequences: int | None = _amendable("evaluation", ge=1, le=1_000_000)
    access: AccessPolicy | None = dataclasses.field(default=None, metadata=OPTIONAL)
    keep_every: int | None = _amendable("evaluation", ge=0, le=1 << 62)
    keep_at: int | None = _amendable("evaluation", ge=0, le=1 << 62)
    batch_size: int | None = _amendable("data", ge=1, le=1 << 16)
    weights: tuple[float, ...] | None = _amendable("data")
    exclude: tuple[str, ...] | None = _amendable("data")
    """The complete new list."""
    cooldown_from: int | None = _amendable("cooldown", ge=0, le=1 << 62)
    """Only `finish` and `extend` set this."""
    places: int | None = _amendable("sync", ge=0, le=1 << 16)
    restore: int | None = dataclasses.field(default=None, metadata=OPTIONAL, repr=False)
    """In an extension: the founder's snapshot from which the run goes on."""

    def given(self) -> dict[str, Any]:
        """Return the changed settings by name."""
        values = ((name, getattr(self, name)) for name in (*AMENDABLE, "access"))
        return {name: value for name, value in values if value is not None}


def _declared_settings() -> dict[str, Amendable]:
    hints = typing.get_type_hints(Changes)
    return {
        field.name: replace(field.metadata["amendable"], kind=typing.get_args(hints[field.name])[0])
        for field in dataclasses.fields(Changes)
        if "amendable" in field.metadata
    }


def _names_in(section: str) -> tuple[str, ...]:
    return tuple(name for name, setting in AMENDABLE.items() if setting.section == section)


AMENDABLE = _declared_settings()
"""The amendable settings by name."""
SECTIONS = {setting.section: _names_in(setting.section) for setting in AMENDABLE.values() if setting.section}
"""The amendable settings of each section of the manifest."""
CODECS = _names_in("")
"""The amendable settings at the manifest's top level."""


@dataclass(frozen=True, kw_only=True, slots=True)
class AmendmentOrder:
    """The request for an amendment, which the owner signs."""

    run: RunId
    branch: BranchId
    """The branch that the order applies to. A reform invalidates the orders for the old branch."""
    number: int
    """The amendment's position among those on the chain, counted from 1."""
    changes: Changes


@dataclass(frozen=True, kw_only=True, slots=True)
class Stretch:
    """Rescales progress after the stop rule has changed.

    Progress continues from its value at the change and reaches 1 at the new end, so neither progress nor the learning
    rate schedule jumps or goes back.
    """

    progress: float
    """The run's progress when the stop rule changed."""
    share: float
    """The fraction of the new stop rule's limit that was already reached at the change, in [0, 1]."""

    def progress_at(self, share: float) -> float:
        """Return the progress once `share` of the limit is reached. It lies between `self.progress` and 1."""
        if share >= 1 or self.share >= 1:
            return 1.0
        done = max(0.0, (share - self.share) / (1 - self.share))
        return min(1.0, self.progress + (1 - self.progress) * done)

    def share_at(self, progress: float) -> float:
        """Return the fraction of the limit reached at this progress; the inverse of `progress_at`.

        If progress was already 1 at the change, it says nothing about later work. The fraction at the change is then
        returned, so that an extended run does not end when the next syncer takes over.
        """
        if self.progress >= 1:
            return min(1.0, self.share)
        if progress >= 1:
            return 1.0
        done = max(0.0, (progress - self.progress) / (1 - self.progress))
        return min(1.0, self.share + (1 - self.share) * done)


UNSTRETCHED = Stretch(progress=0.0, share=0.0)


@dataclass(frozen=True, kw_only=True, slots=True)
class Amended:
    """An amendment on the chain, as ledgers and snapshots store it."""

    seq: Seq
    """The seq of the amendment's entry."""
    branch: BranchId
    owner: PeerId
    number: int
    changes: Changes
    stretch: Stretch
    order: str
    """The `AmendmentOrder` with the owner's signature."""
    first_share: int = dataclasses.field(default=0, metadata=OPTIONAL, repr=False)
    """If it changes the weights: the first share that had never been leased, and that they therefore apply to."""


class Reweighting(NamedTuple):
    """A mixture's weights from one share on."""

    first_share: int
    weights: tuple[float, ...]


class DataChanges(NamedTuple):
    """What the amendments make a loader read."""

    reweightings: tuple[Reweighting, ...] = ()
    excluded: frozenset[str] = frozenset()


def data_changes(amended: tuple[Amended, ...]) -> DataChanges:
    reweightings = (Reweighting(each.first_share, each.changes.weights) for each in amended if each.changes.weights)
    excluded = next((each.changes.exclude for each in reversed(amended) if each.changes.exclude is not None), ())
    return DataChanges(tuple(reweightings), frozenset(excluded))


def with_amendment(amended: tuple[Amended, ...], new: Amended) -> tuple[Amended, ...]:
    """Append `new`, and drop the earlier amendments whose values have all been overridden.

    Earlier weights stay, because they decide how far each source has been read.
    """
    kept = [new]
    decided = set(new.changes.given())
    for each in reversed(amended):
        names = each.changes.given().keys()
        if names - decided or each.changes.weights:
            kept.append(each)
        decided |= names
    return tuple(reversed(kept))


def newest_number(amended: tuple[Amended, ...]) -> int:
    """Return the number of the newest amendment, or 0 if there is none."""
    return amended[-1].number if amended else 0


def policy_of(amended: tuple[Amended, ...]) -> AccessPolicy | None:
    """Return the chain's newest access policy, if the owner has published one."""
    return next((each.changes.access for each in reversed(amended) if each.changes.access), None)


def stretch_of(amended: tuple[Amended, ...]) -> Stretch:
    """Return the rescaling of progress that applies after the amendments."""
    return amended[-1].stretch if amended else UNSTRETCHED


def rules_at(rules: RunRules, amended: tuple[Amended, ...], plan: FleetPlan | None = None) -> RunRules:
    """Return the manifest's `rules` with the syncer's plan and then all amendments applied."""
    rules = rules_with_plan(rules, plan)
    for each in amended:
        rules = rules_after(rules, each.changes)
        if each.changes.cooldown_from is not None:
            began_at = each.stretch.progress if each.changes.cooldown_from else None
            rules = replace(rules, cooldown=replace(rules.cooldown, progress=began_at))
    return rules


def rules_after(rules: RunRules, changes: Changes) -> RunRules:
    """Return `rules` with the changes applied. An amended setting no longer adapts."""
    given = changes.given()
    if rules.adaptive is not None:
        fixed = dict.fromkeys(name for name in rules.adaptive.names() if name in given)
        rules = replace(rules, adaptive=replace(rules.adaptive, **fixed))
    if changes.batch_size is not None and rules.data.batch_size:
        sequence_length = rules.tokens_per_step // rules.data.batch_size
        rules = replace(rules, tokens_per_step=sequence_length * changes.batch_size)
    for section, names in SECTIONS.items():
        values = {name: given[name] for name in names if name in given}
        if values:
            rules = replace(rules, **{section: replace(getattr(rules, section), **values)})
    codecs = {name: given[name] for name in CODECS if name in given}
    return replace(rules, **codecs) if codecs else rules


def amended_at(amended: tuple[Amended, ...]) -> Mapping[str, Seq]:
    """Map each amended setting to the seq of the entry that last set it."""
    return {name: each.seq for each in amended for name in each.changes.given()}


def codecs_up(rules: RunRules, amended: tuple[Amended, ...]) -> tuple[CodecSpec, ...]:
    """Return the codecs that a contribution may use, the current ones first. `rules` are the manifest's.

    Earlier codecs stay allowed, because a contribution may have been encoded before an amendment. For the same
    reason, so is the one that a plan can choose.
    """
    allowed: list[CodecSpec] = [rules.codec_up, *rules.codec_up_choices]
    if rules.adaptive is not None and rules.adaptive.codec_up:
        allowed.append(PLANNED_CODEC)
    for each in amended:
        rules = rules_after(rules, each.changes)
        allowed = [rules.codec_up, *rules.codec_up_choices, *allowed]
    return tuple(dict.fromkeys(allowed))


def why_not_changes(changes: Changes) -> Reason | None:
    """Return why the changes are invalid, or None. The allowed ranges are those of a manifest."""
    given = changes.given()
    if not given:
        return Why.AMENDMENT_EMPTY()
    for name, value in given.items():
        if name in CODECS:
            codecs = (value,) if isinstance(value, CodecSpec) else value
            if len(codecs) > CODEC_CHOICES_MAX:
                return Why.TOO_MANY_CODECS(name, len(codecs), CODEC_CHOICES_MAX)
            odd = next((each.block for each in codecs if not _is_block(each.block)), None)
            if odd is not None:
                return Why.BLOCK_SIZE_INVALID(name, odd)
            for each in codecs:
                if not DENSITY_MIN <= each.density <= DENSITY_MAX:
                    return Why.DENSITY_OUT_OF_RANGE(name, each.density, DENSITY_MIN, DENSITY_MAX)
        elif name in AMENDABLE and AMENDABLE[name].limits:
            low, high = _range_of(AMENDABLE[name])
            if not low <= value <= high:
                return Why.VALUE_OUT_OF_RANGE(name, value, low, high)
    for name, setting in AMENDABLE.items():
        excluded = (setting.limits.get("gt"), setting.limits.get("lt"))
        if name in given and given[name] in excluded:
            if setting.at_limit is not None:
                return setting.at_limit()
            return Why.VALUE_OUT_OF_RANGE(name, given[name], *_range_of(setting))
    if changes.weights is not None and not _are_weights(changes.weights):
        return Why.WEIGHTS_INVALID(WEIGHT_MAX)
    if sum(1 + len(name) for name in changes.exclude or ()) > EXCLUDED_CHARACTERS_MAX:
        return Why.TOO_MANY_EXCLUDED(EXCLUDED_CHARACTERS_MAX)
    return None if changes.access is None else why_not_policy(changes.access)


def why_not_data(changes: Changes, rules: RunRules, amended: tuple[Amended, ...]) -> Reason | None:
    """Return why a run with these rules and amendments can't change its batch or its weights so, or None."""
    if changes.batch_size is not None and (rules.sync.lockstep or rules.ends_with_scripts):
        return Why.BATCH_FIXED()
    if changes.weights is None:
        return None
    if len(changes.weights) != len(rules.data.weights):
        return Why.WEIGHTS_MISCOUNTED(len(changes.weights), len(rules.data.weights))
    if len(data_changes(amended).reweightings) >= REWEIGHTINGS_MAX:
        return Why.TOO_MANY_REWEIGHTINGS(REWEIGHTINGS_MAX)
    return None


def _are_weights(weights: tuple[float, ...]) -> bool:
    return len(weights) <= SOURCES_MAX and any(weights) and all(0 <= each <= WEIGHT_MAX for each in weights)


def _is_block(size: int) -> bool:
    return 16 <= size <= 4096 and not size & (size - 1)


def _range_of(setting: Amendable) -> tuple[float, float]:
    """Return the lower and upper limit of an amended value, whether or not they are allowed themselves."""
    limits = setting.limits
    low = limits["ge"] if "ge" in limits else limits["gt"]
    high = limits["le"] if "le" in limits else limits["lt"]
    return low, min(high, _MESSAGE_INTEGER_MAX)
