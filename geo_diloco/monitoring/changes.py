"""Describe the owner's rollbacks and amendments, whichever settings those change."""

from __future__ import annotations

from collections.abc import Mapping

from geo_diloco.common.observability import printable
from geo_diloco.config.quantities import tokens_text
from geo_diloco.protocol.chain.series import loss_curve
from geo_diloco.protocol.status import PeerStatus
from geo_diloco.runtime.wire.status import ChangeInfo, RuleInfo, rule_infos

VALUE_CHARACTERS_MAX = 80
TEXT_CHARACTERS_MAX = 400
_LIMITS = ("tokens", "commits", "minutes")


def current_changes(status: PeerStatus, rollback: int) -> list[ChangeInfo]:
    """Return the amendments that are in force, and the rollback that began at entry `rollback`, unless that is 0."""
    settings: dict[int, list[str]] = {}
    rules = rule_infos(status.rules, status.amended)
    if cooled_at := cooldown_seq(rules):
        settings[cooled_at] = ["cooldown"]
    for name, rule in amended_settings(rules).items():
        if rule.amended_at != cooled_at or name not in _LIMITS:
            settings.setdefault(rule.amended_at or 0, []).append(f"{name}={_shortened(value_text(rule.value))}")
        elif rule.value:
            end = tokens_text(float(rule.value)) if name == "tokens" else value_text(rule.value)
            settings[cooled_at or 0][0] += f" until {end} {name}"
    changes = [_change(status, seq, "amendment", ", ".join(texts)) for seq, texts in settings.items()]
    if rollback:
        changes.append(_change(status, rollback, "rollback", ""))
    return changes


def amended_settings(rules: Mapping[str, RuleInfo]) -> dict[str, RuleInfo]:
    """Leave out the rules that only mark a snapshot."""
    marks = "keep_at", "cooldown_from"
    return {name: rule for name, rule in rules.items() if rule.amended_at is not None and name not in marks}


def amendment_lines(rules: Mapping[str, RuleInfo]) -> list[str]:
    """Say which settings differ from the manifest. A cooldown removes the other limits, which needs no line."""
    lines = []
    for name, rule in amended_settings(rules).items():
        if rule.value or name not in _LIMITS:
            lines.append(f"{name} is amended to {value_text(rule.value)}")
        elif rule.amended_at != cooldown_seq(rules):
            lines.append(f"the run has no limit on {name}")
    return lines


def cooldown_seq(rules: Mapping[str, RuleInfo]) -> int | None:
    """Return the entry that began the cooldown, if one is in force."""
    rule = rules.get("cooldown_from")
    return rule.amended_at if rule is not None and rule.value else None


def _change(status: PeerStatus, seq: int, kind: str, settings: str) -> ChangeInfo:
    rows = loss_curve([(seq, 0.0)], status.totals)
    tokens = rows[0].tokens if rows else 0
    return ChangeInfo(seq=seq, lineage=status.lineage, tokens=tokens, kind=kind, settings=settings)


def _shortened(text: str) -> str:
    return text if len(text) <= VALUE_CHARACTERS_MAX else f"{text[:VALUE_CHARACTERS_MAX]}..."


def change_text(change: ChangeInfo, unit: str) -> str:
    when = f"at {tokens_text(change.tokens)} {unit}"
    if change.kind == "rollback":
        return f"the model was rolled back {when}"
    return printable(f"amended {when}: {change.settings[:TEXT_CHARACTERS_MAX]}")


def value_text(value: object) -> str:
    """Format a rule's value in the form that `amend --set` accepts."""
    if isinstance(value, bool):
        return "on" if value else "off"
    return f"{value:g}" if isinstance(value, float) else str(value)
