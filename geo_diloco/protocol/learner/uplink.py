"""Choose a learner's codec and share of rounds from its measured uplink, and queue its uploads.

A codec keeps up if an upload fits into H/P inner steps. The least lossy such codec is used, since encoding error is
carried and merged only later. Measurements are noisy, so a learner switches to a lossier codec at once, and back only
after several samples with room to spare.

Uploads run one at a time, newest round first, and none is starved. The next starts when the last byte is sent: waiting
for the acknowledgement would idle the link for a round trip.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import ceil, sqrt

from geo_diloco.manifest import CodecSpec, FragmentId, MonoMs, RunRules
from geo_diloco.manifest.codecs import CODECS, SCALE_MILLIBITS, kept_per_block, sparse_millibits
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.events import UploadDone
from geo_diloco.protocol.messages import BlobRef, Contribution
from geo_diloco.protocol.reasons import Reason, Text, Why
from geo_diloco.protocol.schedule import moving_average

UPGRADE_TIME_SHARE = 0.8
"""The largest share of the time between samples that an upload may take after a switch to a less lossy codec."""
UPGRADE_STREAK = 4
"""The consecutive samples for which a less lossy codec must fit before a learner switches to it."""

RATE_UPLOADS_MIN = 5
RELIEF_FACTOR = 4
"""Two uploads in a row that are this many times as fast as the average show that congestion has passed."""
EMPTY_FACTOR = 8
"""A delta that is this many times smaller than is typical holds zeros, as in RL while all rewards are equal."""

STEPS_AHEAD = 2
"""How many inner steps before the uploads finish the next sample is requested.

With a slow encoder, it is requested earlier.
"""


@dataclass(frozen=True, slots=True)
class LinkEstimate:
    """The measurements of the uplink at the time of a sample."""

    bytes_per_s: int
    """The average upload rate; 0 until measured."""
    interval_ms: int
    """The scheduled time between two samples of this learner; 0 while its step time is unknown."""
    num_elements: int
    """The mean number of elements in a fragment."""
    measured: Mapping[CodecSpec, int] = field(default_factory=dict)
    """The measured size of an element for each codec used so far, in thousandths of a bit."""

    def upload_ms(self, codec: CodecSpec) -> int:
        """Return the estimated time to upload an average fragment with this codec."""
        millibits = self.measured.get(codec) or typical_millibits(codec)
        return -(-self.num_elements * millibits // (8 * self.bytes_per_s))

    @property
    def is_known(self) -> bool:
        return self.bytes_per_s > 0 and self.interval_ms > 0


@dataclass(frozen=True, slots=True)
class CodecChoice:
    """A chosen codec, with the reason and the progress towards a less lossy one."""

    codec: CodecSpec
    reason: Text = ""
    """Why this codec was chosen; empty if the run allows only one."""
    better: CodecSpec | None = None
    """The least lossy codec that would have fitted at each of the last `streak` samples, if any."""
    streak: int = 0


def choose_codec(
    before: CodecChoice | None, first: CodecSpec, choices: Sequence[CodecSpec], link: LinkEstimate
) -> CodecChoice:
    """Choose the codec of the next sample, given the previous choice `before`.

    `first` is the codec to use without measurements, and `choices` are the run's other allowed codecs. If the previous
    codec is no longer allowed, the choice starts again from `first`.
    """
    allowed = by_loss([first, *choices])
    current = before if before is not None and before.codec in allowed else CodecChoice(first)
    if len(allowed) == 1:
        return CodecChoice(first)
    if not link.is_known:
        return CodecChoice(current.codec, Why.CODEC_UNMEASURED(codec_text(current.codec)))
    index = allowed.index(current.codec)
    if link.upload_ms(current.codec) > link.interval_ms:
        lossier = allowed[index + 1 :]
        codec = next((each for each in lossier if link.upload_ms(each) <= link.interval_ms), allowed[-1])
        return CodecChoice(codec, _choice_reason(codec, allowed, link))
    upgrade_ms = int(UPGRADE_TIME_SHARE * link.interval_ms)
    better = next((each for each in allowed[:index] if link.upload_ms(each) <= upgrade_ms), None)
    if better is None:
        return CodecChoice(current.codec, _choice_reason(current.codec, allowed, link))
    streak = current.streak + 1
    if current.better in allowed:
        better = max(better, current.better, key=_loss)
    if streak >= UPGRADE_STREAK:
        return CodecChoice(better, _choice_reason(better, allowed, link))
    return CodecChoice(current.codec, _choice_reason(current.codec, allowed, link), better, streak)


def by_loss(codecs: Iterable[CodecSpec]) -> list[CodecSpec]:
    """Return the distinct codecs, least lossy first."""
    return sorted(dict.fromkeys(codecs), key=_loss)


def _loss(codec: CodecSpec) -> tuple[int, int]:
    return list(CODECS).index(codec.name), -kept_per_block(codec.density) if codec.name == "sparse" else codec.block


def typical_millibits(codec: CodecSpec) -> int:
    """Return the typical encoded size of an element, in thousandths of a bit."""
    if codec.name == "sparse":
        return sparse_millibits(codec.density)
    row = CODECS[codec.name]
    return row.millibits + (SCALE_MILLIBITS // codec.block if row.qmax else 0)


def codec_text(codec: CodecSpec) -> str:
    """Return a codec's short name: `int4:64` has blocks of 64 elements, and `sparse:16` has a density of 1/16."""
    if codec.name == "sparse":
        return f"sparse:{1 / codec.density:g}"
    return f"{codec.name}:{codec.block}"


def _choice_reason(codec: CodecSpec, allowed: Sequence[CodecSpec], link: LinkEstimate) -> Reason:
    """Explain a choice by the upload time of the next less lossy codec, or by its own if it is the least lossy."""
    index = allowed.index(codec)
    other = allowed[index - 1] if index else codec
    measured = link.upload_ms(other) / 1000, link.interval_ms / 1000, 8 * link.bytes_per_s / 1e6
    if index:
        return Why.CODEC_LOSSIER(codec_text(codec), codec_text(other), *measured)
    return Why.CODEC_BEST(codec_text(codec), *measured)


def sent_share(codec: CodecSpec) -> float:
    """Return the share of a delta's work that counts as sent with this codec. The rest stays in the carry.

    The largest elements, which a sparse codec keeps, hold about this share of the squared norm.
    """
    return sqrt(codec.density) if codec.name == "sparse" else 1.0


def steps_sent(steps: int, codec: CodecSpec) -> int:
    return ceil(steps * sent_share(codec))


def round_stride_of(upload_ms: int, interval_ms: int) -> int:
    """Return n, where a learner with this upload time can join every n-th round."""
    return max(1, -(-upload_ms // interval_ms)) if interval_ms > 0 else 1


def participation(upload_ms: int, interval_ms: int) -> Text:
    """Describe how many rounds a slow uplink skips; empty if it skips none."""
    stride = round_stride_of(upload_ms, interval_ms)
    return "" if stride == 1 else Why.SKIPS_ROUNDS(stride, upload_ms / 1000)


@dataclass(slots=True)
class _PooledRate:
    """The total size of recent uploads divided by their total time.

    A mean of their rates would be too high, because small uploads fit into buffers and seem very fast.
    """

    millibytes: int = 0
    ns: int = 0

    def add(self, event: UploadDone, count: int) -> None:
        """Add an upload to the sums, which decay over about `count` uploads."""
        size = max(1, event.blob.size)
        self.millibytes += 1000 * size - self.millibytes // count
        self.ns += -(-size * 10**9 // event.bytes_per_s) - self.ns // count

    @property
    def bytes_per_s(self) -> int:
        return max(1, (10**6 * self.millibytes + self.ns // 2) // self.ns) if self.ns else 0


class Uplink:
    """Measures upload rates and frame sizes."""

    def __init__(self, rules: RunRules, ledger: Ledger) -> None:
        self._sync = rules.sync
        self._ledger = ledger
        self._choice: CodecChoice | None = None
        self._millibits: dict[CodecSpec, int] = {}
        """The moving average of an element's encoded size for each codec, in thousandths of a bit."""
        self._step_time_us: int | None = None
        self._now = MonoMs(0)
        """The time of the last inner-step boundary."""
        self._began_at = MonoMs(0)
        """When the current or last upload began."""
        self._requested_at: dict[FragmentId, MonoMs] = {}
        """When each sample that is not encoded yet was requested."""
        self._encode_delay_ms = 0
        """The moving average of the time from requesting a sample to its encoded delta. A suspended machine inflates it
        briefly.
        """
        self._to_all = _PooledRate()
        self._to_syncer = _PooledRate()
        self._fast_upload: UploadDone | None = None
        """The last upload, if it was much faster than the average."""
        self._expects_empty = False
        self._empty: dict[FragmentId, BlobRef] = {}
        """Each fragment's last empty delta. Its upload measures the latency, not the rate."""
        self._slow_size = 0
        """The size of the last upload that was not."""
        self.bytes_per_s = 0
        """The average upload rate; 0 until measured."""

    def step_done(self, step_time_us: int, now: MonoMs) -> None:
        self._now = now
        if step_time_us > 0:
            self._step_time_us = moving_average(self._step_time_us, step_time_us)

    def sample_requested(self, fragment: FragmentId) -> None:
        self._requested_at[fragment] = self._now

    def encoded(self, codec: CodecSpec, contribution: Contribution, now: MonoMs) -> None:
        requested_at = self._requested_at.pop(contribution.id.fragment, now)
        self._encode_delay_ms = moving_average(self._encode_delay_ms or None, max(1, now - requested_at))
        elements = self._ledger.num_elements[contribution.id.fragment]
        millibits = -(-8000 * contribution.blob.size // max(1, elements))
        if self._expects_empty and EMPTY_FACTOR * millibits < typical_millibits(codec):
            self._empty[contribution.id.fragment] = contribution.blob
            return
        self._millibits[codec] = moving_average(self._millibits.get(codec), millibits)

    def upload_started(self) -> None:
        self._began_at = self._now

    def done(self, event: UploadDone) -> None:
        """Update the upload rate after a finished upload, over about one upload per fragment.

        The uplink is at least as fast as the uploads to the syncer. If those to a collector are slower, its link is the
        cause, and the syncer will give it fewer fragments.
        """
        if event.bytes_per_s <= 0 or event.blob in self._empty.values():
            return
        count = max(RATE_UPLOADS_MIN, len(self._ledger.num_elements))
        self._forget_congestion(event, count)
        self._to_all.add(event, count)
        if event.collector is None:
            self._to_syncer.add(event, count)
        self.bytes_per_s = max(self._to_all.bytes_per_s, self._to_syncer.bytes_per_s)

    def _forget_congestion(self, event: UploadDone, count: int) -> None:
        """Measure anew once the link is fast again. Slow uploads would otherwise dominate the sums for many sweeps."""
        is_fast = 0 < RELIEF_FACTOR * self.bytes_per_s <= event.bytes_per_s
        if not is_fast:
            self._slow_size = event.blob.size
        elif RELIEF_FACTOR * event.blob.size < self._slow_size:  # a small upload fits into buffers on any link
            return
        if is_fast and self._fast_upload is not None:
            self._to_all = _PooledRate()
            self._to_syncer = _PooledRate()
            self._to_all.add(self._fast_upload, count)
        self._fast_upload = event if is_fast else None

    def take_codec(self, rules: RunRules) -> CodecSpec:
        """Choose the codec for a sample that was just taken. Lockstep always uses the run's codec, to stay
        deterministic.
        """
        self._sync = rules.sync
        self._expects_empty = rules.script is not None
        choices = () if self._sync.lockstep else rules.codec_up_choices
        self._choice = choose_codec(self._choice, rules.codec_up, choices, self._link())
        return self._choice.codec

    def has_room(self, uploads: UploadQueue, *, being_encoded: int) -> bool:
        """Return whether a fragment may be sampled at the next step boundary.

        This is always true if uploads keep up with the schedule. Otherwise the earlier uploads must be finished by the
        time the sample is encoded. Uploads are sequential, so sampling sooner would only deliver older work. Until a
        rate is measured, only one sample may be pending.
        """
        if uploads.is_idle and not being_encoded:
            return True
        link = self._link()
        if not link.is_known or self._choice is None or self._step_time_us is None:
            return False
        upload_ms = link.upload_ms(self._choice.codec)
        if upload_ms <= link.interval_ms:
            return True
        remaining_ms = 1000 * uploads.queued_bytes // link.bytes_per_s + being_encoded * upload_ms
        remaining_ms += self._remaining_ms(uploads.active, link)
        return remaining_ms <= max(STEPS_AHEAD * self._step_time_us // 1000, min(self._encode_delay_ms, upload_ms))

    def _remaining_ms(self, active: BlobRef | None, link: LinkEstimate) -> int:
        if active is None:
            return 0
        return max(0, 1000 * active.size // link.bytes_per_s - (self._now - self._began_at))

    def skips_round(self, steps: int) -> bool:
        """Return whether to skip a round of a fragment that was sampled `steps` inner steps ago.

        On a link that is n times too slow, each fragment joins every n-th round. That keeps the fragments that happen
        to be due when the link is free from starving the others.
        """
        upload_ms, interval_ms = self._upload_and_interval_ms()
        if upload_ms <= interval_ms:
            return False
        return 4 * steps < 3 * self._sync.interval_steps * upload_ms // interval_ms

    def round_stride(self) -> int:
        """Return n, where this learner joins every n-th round of a fragment."""
        return round_stride_of(*self._upload_and_interval_ms())

    def describe(self) -> tuple[Text, Text]:
        """Return the reason for the codec and a note on skipped rounds, for status reports. Either may be empty."""
        reason = "" if self._choice is None else self._choice.reason
        return reason, participation(*self._upload_and_interval_ms())

    def _link(self) -> LinkEstimate:
        num_fragments = max(1, len(self._ledger.num_elements))
        interval_us = self._sync.interval_steps * (self._step_time_us or 0) // num_fragments
        return LinkEstimate(
            bytes_per_s=self.bytes_per_s,
            interval_ms=interval_us // 1000,
            num_elements=sum(self._ledger.num_elements) // num_fragments,
            measured=self._millibits,
        )

    def _upload_and_interval_ms(self) -> tuple[int, int]:
        """Return the duration of an upload and the time between samples, in milliseconds, or zeros if unknown."""
        link = self._link()
        if self._choice is None or not link.is_known:
            return 0, 0
        return link.upload_ms(self._choice.codec), link.interval_ms


class UploadQueue:
    """Holds queued, active and unacknowledged uploads."""

    def __init__(self) -> None:
        self.active: BlobRef | None = None
        self._sent: set[BlobRef] = set()
        """The blobs that are sent but not acknowledged, at most one for each fragment."""
        self._overtaken_max = 0
        self._queued: list[Contribution] = []
        self._overtaken: dict[BlobRef, int] = {}
        """How often each queued blob has been overtaken by another."""

    def start(self, num_fragments: int) -> None:
        """Allow each queued upload to be overtaken `num_fragments` times before it gets priority."""
        self._overtaken_max = num_fragments

    @property
    def is_idle(self) -> bool:
        return not self._queued and not self.is_sending

    @property
    def is_sending(self) -> bool:
        """Whether an upload has started and is not acknowledged yet."""
        return self.active is not None or bool(self._sent)

    @property
    def queued_bytes(self) -> int:
        """The total size of the uploads that have not started."""
        return sum(queued.blob.size for queued in self._queued)

    def contains(self, contribution: Contribution) -> bool:
        """Return whether a contribution is queued, being sent or waiting for its acknowledgement."""
        return self._has_begun(contribution.blob) or contribution in self._queued

    def _has_begun(self, blob: BlobRef) -> bool:
        return self.active == blob or blob in self._sent

    def add(self, contribution: Contribution) -> None:
        """Queue a contribution, unless an identical blob is already queued or being uploaded."""
        if all(queued.blob != contribution.blob for queued in self._queued) and not self._has_begun(contribution.blob):
            self._queued.append(contribution)

    def requeue(self, contributions: Sequence[Contribution]) -> None:
        """Replace the queue after a reconnection, since the syncer may lack these blobs. Started uploads continue."""
        self._queued = list(contributions)

    def next(self) -> Contribution | None:
        """Start and return the next upload, or return None if the link is busy or nothing is queued.

        The newest round goes first, unless an upload has been overtaken too often. Otherwise, on a link that is always
        behind, an old round that lacks its quorum would starve.
        """
        free = [queued for queued in self._queued if queued.blob not in self._sent]
        if self.active is not None or not free:
            return None
        overtaken = {queued.blob: self._overtaken.get(queued.blob, 0) for queued in self._queued}
        waited = [queued for queued in free if overtaken[queued.blob] >= self._overtaken_max]
        chosen = waited[0] if waited else max(free, key=lambda queued: (queued.round, queued.id.last_step))
        self._queued.remove(chosen)
        self._overtaken = {queued.blob: overtaken[queued.blob] + 1 for queued in self._queued}
        self.active = chosen.blob
        return chosen

    def sent(self, blob: BlobRef) -> None:
        """Mark the active upload as sent, which frees the link. Any other blob is ignored."""
        if self.active == blob:
            self.active = None
            self._sent.add(blob)

    def finished(self, blob: BlobRef) -> None:
        """Forget an upload that has succeeded or failed."""
        self._sent.discard(blob)
        if self.active == blob:
            self.active = None

    def remove(self, blob: BlobRef) -> None:
        """Forget the blob of a decided contribution. The handler may never report the end of its upload."""
        self._queued = [queued for queued in self._queued if queued.blob != blob]
        self.finished(blob)
