"""Describe a simulated run (rules, hosts, links and faults), or draw one from a seed."""

from __future__ import annotations

import random
from dataclasses import dataclass, field, replace
from typing import Literal

from geo_diloco.manifest import AdaptiveSpec, CodecSpec, ElectionSpec, EvalSpec, OuterSpec, StopSpec, SyncSpec
from geo_diloco.protocol.amendments import Changes
from geo_diloco.protocol.chain.retention import ENTRIES_KEPT

PERMANENT_MS = 10**9

FaultKind = Literal[
    "crash",
    "vanish",
    "lose disk",
    "freeze",
    "cut",
    "leave",
    "slow disk",
    "hand over",
    "cut apart",
    "unreachable",
    "refuse",
    "amend",
    "reform",
    "mute",
    "deafen",
    "lose blob",
    "join",
    "pause",
    "diverge",
    "preempt",
]
"""The kinds of fault that a plan can inject.

`crash` kills the process, so its host refuses connections. After `vanish` and `lose disk`, the host is silent too.
`refuse` stops a forwarder in front of a host: its connections close and new ones are refused, but it can dial out.
`mute` drops the ballots that a host sends, and `deafen` those that it receives; its connections stay up. `join` delays
a host's first start until the fault's time. `preempt` is a `leave` with a time limit for submitting work.
"""
Trigger = Literal["ask", "vote", "open", "roster", "commit"]
SYNCER = -1
"""A value for a fault's `host` that selects whichever host is the syncer when the fault occurs."""
ACTOR = -2
"""A value for a fault's `host` that selects the host whose ballot or entry triggered the fault."""


@dataclass(frozen=True, kw_only=True)
class HostPlan:
    """One machine and the peer on it."""

    step_ms: int = 0
    """Duration of an inner step. 0 means that the host does not train."""
    upload_ms: int = 0
    """Duration of an upload, within 5%. 0 uses the plan's `transfer_ms`."""
    uplink_ms: int = 0
    """Transfer time added to each upload if it has the uplink to itself. 0 means unlimited bandwidth."""
    ahead_ms: int = 0
    """How much of an upload the kernel buffers, in milliseconds of uplink time."""
    never_submits: bool = False
    """Whether the learner trains and reports progress, but never submits its deltas."""
    lies: bool = False
    """Whether the learner claims an accelerator and a quarter of its step time, reports a false held-out loss, and
    blames the most suspect learner in each audit.
    """
    download_ms: int = 0
    """Duration of an update's download. Downloads run one at a time.

    With 0, they run in parallel instead, and each takes the plan's `transfer_ms`.
    """
    delay_ms: int = 0
    """One-way delay of its control messages. 0 uses the plan's `delay_ms`."""
    serves: bool = False
    """Whether the host accepts connections and may become the syncer."""
    ingress_ms: int = 0
    """Time that a blob takes into a serving host if it has the host's downlink to itself. 0 means unlimited."""
    egress_ms: int = 0
    """Time that a blob takes out of a serving host if it has the host's uplink to itself. 0 means unlimited."""
    elects: bool = False
    is_firewalled: bool = False
    """Whether the host announces an address that no peer can dial."""
    rate_ppm: int = 0
    """Drift of its clock, in parts per million."""


@dataclass(frozen=True, kw_only=True)
class PlannedFault:
    """A fault of one host, or of the links around several."""

    kind: FaultKind
    at_ms: int
    for_ms: int
    host: int = SYNCER
    side: tuple[int, ...] = ()
    """For `cut apart`, the hosts on one side of the partition, which may include `SYNCER`.

    For `reform`, the hosts that the owner leaves out.
    """
    successor: int | None = None
    """For `hand over`, the host that takes over. By default the syncer chooses."""
    trigger: Trigger | None = None
    """If set, the fault occurs `delay_ms` after the first ballot or entry of this kind since `at_ms`."""
    delay_ms: int = 0
    changes: Changes | None = None
    """For `amend`, the changes that the owner orders."""


@dataclass(frozen=True, kw_only=True)
class Odds:
    """Probabilities of minor faults, which apply until the plan's `faults_until_ms`."""

    update_lost: float = 0.0
    apply_failed: float = 0.0
    upload_failed: float = 0.0
    bad_frame: float = 0.0
    merge_failed: float = 0.0
    twice: float = 0.0
    """Probability that a message is delivered twice."""
    ballot_lost: float = 0.0
    ballot_late: float = 0.0
    """Probability that a ballot arrives out of order, up to four seconds late, even if its recipient has restarted."""
    shrink: float = 0.0
    """Probability that an adoption scales the carry down. Unlike the others, it applies after `faults_until_ms` too."""


@dataclass(frozen=True, kw_only=True)
class HandlerTimes:
    """Ranges, in milliseconds, from which the duration of each handler operation is drawn."""

    disk: tuple[int, int] = (1, 8)
    """Writing a record to disk."""
    codec: tuple[int, int] = (1, 15)
    """Encoding or applying a fragment. These run one at a time."""
    check: tuple[int, int] = (1, 20)
    """Validating an uploaded contribution."""
    merge: tuple[int, int] = (2, 60)
    """Merging a round. Merges run one at a time."""


@dataclass(frozen=True, kw_only=True)
class Plan:
    """Everything about one simulated run. The same plan gives the same run."""

    seed: int = 0
    hosts: tuple[HostPlan, ...] = ()
    """The machines. The first one founds the run."""
    sync: SyncSpec = field(default_factory=SyncSpec)
    outer: OuterSpec = field(default_factory=OuterSpec)
    stop: StopSpec = field(default_factory=StopSpec)
    evaluation: EvalSpec = field(default_factory=lambda: EvalSpec(every_seconds=5.0))
    election: ElectionSpec = field(default_factory=lambda: ElectionSpec(electors=1))
    num_elements: tuple[int, ...] = (100, 300)
    tokens_per_step: int = 24
    """The manifest's tokens per inner step. Set it to 1 to make learners report more tokens than the syncer allows."""
    adaptive: AdaptiveSpec | None = None
    """The settings that the syncer plans. Simulated learners do not change their batch size."""
    save_every_ms: int = 4_000
    snapshot_every_ms: int = 5_000
    updates_bytes_kept: int | None = None
    """Bytes of old updates that each disk keeps, where an update counts as 1,000 bytes. None keeps them all."""
    entries_kept: int = ENTRIES_KEPT
    """How many old entries each process keeps in memory."""
    compacts: bool = False
    """Whether the founder and standbys replace old entries by a base, which lagging peers must load."""
    uses_collectors: bool = False
    """Whether standbys share the merge."""
    measured_on: Literal["syncer", "cpus", "accelerators"] = "syncer"
    """Who measures the held-out loss: the syncer, or learners with this hardware. Those with accelerators audit too."""
    delay_ms: tuple[int, int] = (1, 40)
    """Range of a control message's one-way delay."""
    transfer_ms: tuple[int, int] = (5, 300)
    """Range of a blob's transfer time."""
    times: HandlerTimes = field(default_factory=HandlerTimes)
    step_spread: tuple[int, int] = (0, 10)
    """Range of the percentage by which an inner step exceeds its host's `step_ms`."""
    reports_step_times: bool = False
    """Whether learners report each step's actual duration, as real ones do, instead of `step_ms`."""
    faults: tuple[PlannedFault, ...] = ()
    odds: Odds = field(default_factory=Odds)
    faults_until_ms: int = 0
    """When all faults end, both the planned and the random ones."""
    cancels_uploads: bool = False
    """Whether `ForgetBlob` cancels an upload, so that the core gets no result for it."""
    is_checked: bool = True
    """Whether to track each step's work, which the checkers need."""
    hashes_effects: bool = False
    """Whether to compute `Outcome.effects_digest`, which slows the simulation."""
    has_hostile_peers: bool = False
    """Whether hostile peers (`benchmarks/protocol/byzantine.py`) send to every host for the whole run."""

    @property
    def learners(self) -> tuple[int, ...]:
        """The indices of the hosts that train."""
        return tuple(index for index, host in enumerate(self.hosts) if host.step_ms)

    @property
    def limits_servers(self) -> bool:
        """Whether any serving host has a link of limited rate."""
        return any(host.ingress_ms or host.egress_ms for host in self.hosts)


FOUNDER = HostPlan(serves=True, elects=True)


def learners(*step_ms: int, elect: bool = False) -> tuple[HostPlan, ...]:
    return tuple(HostPlan(step_ms=each, elects=elect) for each in step_ms)


ROSTER_SETTLED_MS = 8_000
"""Time by which the roster has stopped growing. Most plans start their faults at this time, and some earlier."""


def drawn_plan(seed: int, *, seconds: float = 60.0, num_hosts: tuple[int, int] = (5, 9)) -> Plan:
    """Draw a run's hosts, rules, links and faults from a seed. The faults end after 60% of the run."""
    rng = random.Random(f"swarm {seed}")
    hosts = _hosts(rng, rng.randint(*num_hosts))
    lease_s = rng.choice((3.0, 3.0, 5.0, 8.0))
    until_ms = int(seconds * 600)
    num_fragments = rng.choice((1, 2, 4))
    num_learners = sum(host.step_ms > 0 for host in hosts)
    sync = SyncSpec(
        interval_steps=rng.choice((4, 8, 12)),
        num_fragments=num_fragments,
        overlap_steps=rng.choice((0, 1, 2)),
        quorum=rng.choice((1, 1, min(2, num_learners))),
        grace=rng.random() < 0.8,
        kappa=rng.choice((1.0, 1.0, 0.0)),
        rounds_in_flight_max=rng.choice((1, 2, 8)),
        staleness_max=rng.choice((1, 3, 8)),
    )
    plan = Plan(
        seed=seed,
        hosts=hosts,
        sync=sync,
        outer=_outer(seed),
        stop=StopSpec(minutes=seconds / 60),
        election=ElectionSpec(lease_seconds=lease_s, electors=rng.choice((3, 5, 7))),
        num_elements=tuple(rng.choice((64, 100, 256)) for _ in range(num_fragments)),
        tokens_per_step=rng.choice((24, 24, 1)),
        save_every_ms=rng.choice((1_500, 4_000, 9_000)),
        snapshot_every_ms=rng.choice((2_000, 7_000)),
        delay_ms=rng.choice(((1, 20), (1, 60), (20, 250))),
        transfer_ms=rng.choice(((5, 100), (5, 600), (300, 2_000))),
        faults=(
            *_faults(rng, hosts, until_ms),
            *_amendments(seed, sync, seconds, until_ms),
            *_reforms(seed, hosts, until_ms),
            *_refusals(seed, until_ms),
        ),
        odds=_odds(rng),
        faults_until_ms=until_ms,
        cancels_uploads=rng.random() < 0.5,
        updates_bytes_kept=rng.choice((0, 0, 20_000, None)),
        has_hostile_peers=True,
        uses_collectors=seed % 3 > 0,
    )
    plan = _with_server_links(_with_slowness(plan))
    return replace(plan, entries_kept=0) if plan.updates_bytes_kept == 0 else plan


def _with_slowness(plan: Plan) -> Plan:
    """Give one run in eight disk writes of up to 2 s, and another one delays of up to 2 s. Both get the default lease.

    Slow disks write checkpoints and snapshots less often, or those alone would take all their time.
    """
    draw = random.Random(f"slowness {plan.seed}").randrange(8)
    election = replace(plan.election, lease_seconds=ElectionSpec().lease_seconds)
    if draw == 0:
        times = HandlerTimes(disk=(200, 2_000))
        return replace(plan, election=election, times=times, save_every_ms=20_000, snapshot_every_ms=20_000)
    if draw == 1:
        return replace(plan, election=election, delay_ms=(1_000, 2_000))
    return plan


def _with_server_links(plan: Plan) -> Plan:
    """In one run in four, give each server a link of its own, with a drawn rate in each direction."""
    rng = random.Random(f"links {plan.seed}")
    if rng.random() > 0.25:
        return plan
    blob_ms = (0, 10, 50, 200)
    hosts = (
        replace(host, ingress_ms=rng.choice(blob_ms), egress_ms=rng.choice(blob_ms)) if host.serves else host
        for host in plan.hosts
    )
    return replace(plan, hosts=tuple(hosts))


def _refusals(seed: int, until_ms: int) -> tuple[PlannedFault, ...]:
    """Draw an outage of up to 2 s of a forwarder in front of the syncer, which one run in three has."""
    rng = random.Random(f"refusal {seed}")
    if rng.random() > 0.33:
        return ()
    for_ms = rng.choice((300, 1_000, 2_000))
    return (PlannedFault(kind="refuse", at_ms=rng.randrange(until_ms // 4, until_ms - for_ms), for_ms=for_ms),)


def _outer(seed: int) -> OuterSpec:
    """Draw the outer optimizer's settings. Two runs in three have a momentum limit."""
    rng = random.Random(f"outer {seed}")
    return OuterSpec(mu=rng.choice((0.5, 0.9)), gain_max=rng.choice((0.0, 1.25, 2.0)))


def _hosts(rng: random.Random, num_hosts: int) -> tuple[HostPlan, ...]:
    """Draw the founder, some standbys, and learners, some of which are electors behind a NAT."""
    hosts = [FOUNDER]
    num_standbys = rng.randint(1, max(1, num_hosts - 4))
    for index in range(num_hosts - 1):
        rate_ppm = rng.choice((0, 0, 500, -500, 4_000, -4_000))
        if index < num_standbys:
            hosts.append(HostPlan(serves=True, elects=True, rate_ppm=rate_ppm))
        else:
            step_ms = rng.choice((60, 100, 150, 400))
            hosts.append(HostPlan(step_ms=step_ms, elects=rng.random() < 0.5, rate_ppm=rate_ppm))
    return tuple(hosts)


def _faults(rng: random.Random, hosts: tuple[HostPlan, ...], until_ms: int) -> tuple[PlannedFault, ...]:
    kinds: list[FaultKind] = ["crash", "vanish", "freeze", "cut", "cut apart", "cut apart", "leave", "hand over"]
    kinds += ["slow disk", "unreachable"]
    pace_ms = rng.choice((1_500, 3_000, 6_000))
    at_ms = rng.choice((1_500, ROSTER_SETTLED_MS, ROSTER_SETTLED_MS))
    faults: list[PlannedFault] = []
    while at_ms < until_ms - 500:
        for_ms = min(int(rng.choice((300, 1_000, 2_500, 7_000, 15_000)) * rng.uniform(1, 1.5)), until_ms - at_ms)
        side = rng.sample(range(len(hosts)), rng.randint(1, max(1, len(hosts) // 2)))
        if rng.random() < 0.4:
            side[0] = SYNCER
        host = SYNCER if rng.random() < 0.45 else rng.randrange(len(hosts))
        faults.append(PlannedFault(kind=rng.choice(kinds), at_ms=at_ms, for_ms=for_ms, host=host, side=tuple(side)))
        at_ms += int(rng.expovariate(1 / pace_ms)) + 50
    if rng.random() < 0.15:
        learners = [index for index, host in enumerate(hosts) if host.step_ms and not host.elects]
        if len(learners) > 1:
            faults.append(PlannedFault(kind="crash", at_ms=until_ms // 2, for_ms=PERMANENT_MS, host=learners[-1]))
    return tuple(faults)


def _amendments(seed: int, sync: SyncSpec, seconds: float, until_ms: int) -> tuple[PlannedFault, ...]:
    """Draw the owner's amendments. One run in three has some."""
    rng = random.Random(f"owner {seed}")
    if rng.random() > 0.33:
        return ()
    choices = (
        Changes(quorum=1, grace=not sync.grace),
        Changes(quorum=sync.quorum, eta=0.7, mu=0.25),
        Changes(minutes=seconds / 60 * rng.choice((0.7, 1.0, 1.1)), grace_gamma=0.25),
        Changes(commits=rng.choice((60, 300)), codec_up=CodecSpec(name="int8"), codec_down=CodecSpec(name="bf16")),
        Changes(tokens=rng.choice((5_000, 50_000, 0)), minutes=seconds / 60),
    )
    times = sorted(rng.randrange(3_000, until_ms) for _ in range(rng.choice((1, 1, 2, 4))))
    return tuple(PlannedFault(kind="amend", at_ms=at_ms, for_ms=0, changes=rng.choice(choices)) for at_ms in times)


def _reforms(seed: int, hosts: tuple[HostPlan, ...], until_ms: int) -> tuple[PlannedFault, ...]:
    """Draw the faults of a reform, which one run in eight has.

    The founder and some standbys crash, the owner reforms the run without them, and they restart later.
    """
    rng = random.Random(f"reform {seed}")
    candidates = [index for index, host in enumerate(hosts) if host.serves]
    if rng.random() > 0.125 or len(candidates) < 2 or until_ms < 3 * ROSTER_SETTLED_MS:
        return ()
    at_ms = rng.randrange(ROSTER_SETTLED_MS, until_ms // 2)
    away = [0, *rng.sample(candidates[1:], len(candidates) // 2 if len(candidates) > 2 else 0)]
    crashes = [
        PlannedFault(kind="crash", at_ms=at_ms, for_ms=rng.randrange(until_ms // 8, until_ms // 3), host=index)
        for index in away
    ]
    return (*crashes, PlannedFault(kind="reform", at_ms=at_ms + rng.randrange(500, 4_000), for_ms=0))


def _odds(rng: random.Random) -> Odds:
    return Odds(
        update_lost=rng.choice((0.0, 0.0, 0.05)),
        apply_failed=rng.choice((0.0, 0.02)),
        upload_failed=rng.choice((0.0, 0.1)),
        bad_frame=rng.choice((0.0, 0.1)),
        merge_failed=rng.choice((0.0, 0.1)),
        twice=rng.choice((0.0, 0.1)),
        shrink=rng.choice((0.0, 0.0, 0.2)),
    )
