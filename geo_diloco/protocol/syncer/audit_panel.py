"""Have learners with accelerators audit the work on a large model, which would take the syncer's CPU minutes."""

from __future__ import annotations

from collections.abc import Sequence

from geo_diloco.manifest import MonoMs, PeerId
from geo_diloco.protocol.messages import EVALUATORS_MAX, Audit, Audited, AuditReport, AuditRequest, BlobRef
from geo_diloco.protocol.syncer.delegation import REQUEST_TIMEOUT_MS
from geo_diloco.protocol.syncer.membership import Member

PATIENCE_FACTOR = 3
PATIENCE_MS_MIN = 30_000
"""An audit ends after `PATIENCE_FACTOR` times the duration of its first answer, but no sooner than this."""


class AuditPanel:
    """Asks up to three learners for one audit at a time."""

    def __init__(self) -> None:
        self.request: AuditRequest | None = None
        self.deadline: MonoMs | None = None
        self._number = 0
        self._asked_at = MonoMs(0)
        self._awaited: dict[PeerId, Member] = {}
        self._results: list[Audited] = []

    def needs(self, blob: BlobRef) -> bool:
        return self.request is not None and any(each.blob == blob for each in self.request.audit.inputs)

    def awaits(self, peer: PeerId) -> bool:
        return self.request is not None and peer in self._awaited

    def open(self, audit: Audit, candidates: Sequence[Member], now: MonoMs) -> dict[PeerId, AuditRequest]:
        """Return the requests to the first candidates."""
        self._number += 1
        self.request = AuditRequest(audit=audit, number=self._number)
        self.deadline = MonoMs(now + REQUEST_TIMEOUT_MS)
        self._asked_at = now
        self._results = []
        self._awaited = {each.peer: each for each in candidates[:EVALUATORS_MAX]}
        return dict.fromkeys(self._awaited, self.request)

    def reported(self, member: Member, report: AuditReport, now: MonoMs) -> None:
        is_current = self.deadline is not None and report.number == self._number
        if not is_current or self._awaited.pop(member.peer, None) is None:
            return
        member.missed_audit = False
        if report.result.losses and not self._results:
            patience_ms = max(PATIENCE_MS_MIN, PATIENCE_FACTOR * (now - self._asked_at))
            self.deadline = MonoMs(self._asked_at + min(patience_ms, REQUEST_TIMEOUT_MS))
        if report.result.losses:
            self._results.append(report.result)

    def conclude(self, now: MonoMs) -> list[Audited] | None:
        """Close the open audit once no more answers are expected, and return those that came."""
        if self.request is None or self.deadline is None:
            return None
        silent = [each for each in self._awaited.values() if each.connected and each.is_active]
        if silent and now < self.deadline:
            return None
        for member in silent:
            member.missed_audit = True
        fragment = self.request.audit.fragment
        self.request = self.deadline = None
        return [each for each in self._results if each.fragment == fragment]
