"""Describe a simulated run (rules, hosts, links and faults), or draw one from a seed."""

from __future__ import annotations

import random
from dataclasses import dataclass, field, replace
from typing import Literal

from geo_diloco.manifest import CodecSpec, ElectionSpec, EvalSpec, OuterSpec, StopSpec, SyncSpec
from geo_diloco.protocol.amendments import Changes
from geo_diloco.protocol.chain.retention import ENTRIES_KEPT

FOR_GOOD_MS = 10**9

FaultKind = Literal[
    "crash",
    "lose disk",
    "freeze",
    "cut",
    "leave",
    "slow disk",
    "hand over",
    "cut apart",
    "unreachable",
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
"""`mute` and `deafen` drop the ballots that a host sends and receives, respectively; its connections stay up.
A host with a `join` first starts at that time. `preempt` is a `leave` with a time budget for handing in work."""
Trigger = Literal["ask", "vote", "open", "roster", "commit"]
SYNCER = -1
"""As `host` of a fault: whoever is syncer then."""
ACTOR = -2
"""As `host` of a fault: the host that set off its trigger."""


@dataclass(frozen=True, kw_only=True)
class HostPlan:
    """One machine and the peer on it."""

    step_ms: int = 0
    """How long an inner step takes; 0: it does not train."""
    upload_ms: int = 0
    """How long an upload takes, give or take a twentieth; 0: as any blob in that plan."""
    uplink_ms: int = 0
    """How long its line takes for an upload that has it alone, besides; 0: no line holds anything up."""
    ahead_ms: int = 0
    """Of that: so much of an upload the kernel takes beyond what the line has carried."""
    is_mute: bool = False
    """It trains, follows and says how far it is, and what it samples it never hands in."""
    download_ms: int = 0
    """How long its line takes for an update, one after another; 0: as any blob in that plan, side by side."""
    delay_ms: int = 0
    """One way, of its messages; 0: as any message in that plan."""
    serves: bool = False
    """Can be dialed, and may be syncer."""
    elects: bool = False
    is_firewalled: bool = False
    """It announces an address that nobody can dial."""
    rate_ppm: int = 0
    """How fast its clock runs beyond real time."""


@dataclass(frozen=True, kw_only=True)
class PlannedFault:
    """A fault of one host, or of the links around several."""

    kind: FaultKind
    at_ms: int
    for_ms: int
    host: int = SYNCER
    side: tuple[int, ...] = ()
    """`cut apart`: hosts on one side; SYNCER may be one of them. All others are on the other.
    `reform`: hosts that the owner leaves out."""
    successor: int | None = None
    """`hand over`: the host to take over; by default the syncer chooses."""
    trigger: Trigger | None = None
    """From `at_ms` on, wait until some process sends such a ballot or seals such an entry, then for `delay_ms`."""
    delay_ms: int = 0
    changes: Changes | None = None
    """`amend`: what the run's owner wants."""


@dataclass(frozen=True, kw_only=True)
class Odds:
    """Chances of small mishaps, in [0, 1], while faults are on."""

    update_lost: float = 0.0
    apply_failed: float = 0.0
    upload_failed: float = 0.0
    bad_frame: float = 0.0
    merge_failed: float = 0.0
    twice: float = 0.0
    """A message is given to the core twice."""
    ballot_lost: float = 0.0
    ballot_late: float = 0.0
    """A ballot arrives out of order, up to four seconds late, even at a later process of its host."""
    shrink: float = 0.0
    """An adoption scales the carry by less than one; stays on when faults are over."""


@dataclass(frozen=True, kw_only=True)
class ShellTimes:
    """What a shell takes for its part, in milliseconds, drawn anew each time."""

    disk: tuple[int, int] = (1, 8)
    """Until a record is on it."""
    fold: tuple[int, int] = (1, 15)
    """Encoding or applying a fragment, one after another."""
    check: tuple[int, int] = (1, 20)
    """Of a contribution that has arrived."""
    merge: tuple[int, int] = (2, 60)
    """One after another."""


@dataclass(frozen=True, kw_only=True)
class Plan:
    """Everything about one simulated run. The same plan gives the same run."""

    seed: int = 0
    hosts: tuple[HostPlan, ...] = ()
    """The first founds the run."""
    sync: SyncSpec = field(default_factory=SyncSpec)
    outer: OuterSpec = field(default_factory=OuterSpec)
    stop: StopSpec = field(default_factory=StopSpec)
    evaluation: EvalSpec = field(default_factory=lambda: EvalSpec(every_seconds=5.0))
    election: ElectionSpec = field(default_factory=lambda: ElectionSpec(electors=1))
    num_elements: tuple[int, ...] = (100, 300)
    tokens_per_step: int = 24
    """What the manifest says; 1 makes the plausibility limits bite."""
    save_every_ms: int = 4_000
    snapshot_every_ms: int = 5_000
    updates_bytes_kept: int | None = None
    """On every disk, beyond what is needed; an update takes 1,000. None: all of them stay."""
    entries_kept: int = ENTRIES_KEPT
    compacts: bool = False
    """Founder and standbys replace old entries by a base, which peers that are behind must load."""
    """In every memory, beyond what is needed."""
    delay_ms: tuple[int, int] = (1, 40)
    """One way, of a control message."""
    transfer_ms: tuple[int, int] = (5, 300)
    """Of a blob."""
    times: ShellTimes = field(default_factory=ShellTimes)
    step_spread: tuple[int, int] = (0, 10)
    """Percent that an inner step takes longer than its host's."""
    tells_each_step: bool = False
    """Learners tell how long their last step took, as real ones do; else what their host's steps take."""
    faults: tuple[PlannedFault, ...] = ()
    odds: Odds = field(default_factory=Odds)
    faults_until_ms: int = 0
    """Small mishaps end then, as do the faults above."""
    forgets_uploads: bool = False
    """Whether an upload whose blob is forgotten ends without a word."""
    is_watched: bool = True
    """Whether checkers may look: work is followed step by step, effects are hashed. It takes a third of the time."""
    has_liar: bool = False
    """Hostile peers (`byzantine.py`) send to every host for the whole run."""

    @property
    def learners(self) -> tuple[int, ...]:
        """Which hosts train."""
        return tuple(index for index, host in enumerate(self.hosts) if host.step_ms)


FOUNDER = HostPlan(serves=True, elects=True)


def learners(*step_ms: int, elect: bool = False) -> tuple[HostPlan, ...]:
    return tuple(HostPlan(step_ms=each, elects=elect) for each in step_ms)


SETTLED_MS = 8_000
"""Before that the roster is still growing; some faults come earlier all the same."""


def drawn_plan(seed: int, *, seconds: float = 60.0, num_hosts: tuple[int, int] = (5, 9)) -> Plan:
    """Hosts, rules, links and faults of one run. Faults end at three fifths of it."""
    chance = random.Random(f"swarm {seed}")
    hosts = _hosts(chance, chance.randint(*num_hosts))
    lease_s = chance.choice((3.0, 3.0, 5.0, 8.0))
    until_ms = int(seconds * 600)
    num_fragments = chance.choice((1, 2, 4))
    num_learners = sum(host.step_ms > 0 for host in hosts)
    sync = SyncSpec(
        interval_steps=chance.choice((4, 8, 12)),
        num_fragments=num_fragments,
        overlap_steps=chance.choice((0, 1, 2)),
        quorum=chance.choice((1, 1, min(2, num_learners))),
        grace=chance.random() < 0.8,
        kappa=chance.choice((1.0, 1.0, 0.0)),
        rounds_in_flight_max=chance.choice((1, 2, 8)),
        staleness_max=chance.choice((1, 3, 8)),
    )
    plan = Plan(
        seed=seed,
        hosts=hosts,
        sync=sync,
        outer=_outer(seed),
        stop=StopSpec(minutes=seconds / 60),
        election=ElectionSpec(lease_seconds=lease_s, electors=chance.choice((3, 5, 7))),
        num_elements=tuple(chance.choice((64, 100, 256)) for _ in range(num_fragments)),
        tokens_per_step=chance.choice((24, 24, 1)),
        save_every_ms=chance.choice((1_500, 4_000, 9_000)),
        snapshot_every_ms=chance.choice((2_000, 7_000)),
        delay_ms=chance.choice(((1, 20), (1, 60), (20, 250))),
        transfer_ms=chance.choice(((5, 100), (5, 600), (300, 2_000))),
        faults=(
            *_faults(chance, hosts, until_ms),
            *_amendments(seed, sync, seconds, until_ms),
            *_reforms(seed, hosts, until_ms),
        ),
        odds=_odds(chance),
        faults_until_ms=until_ms,
        forgets_uploads=chance.random() < 0.5,
        updates_bytes_kept=chance.choice((0, 0, 20_000, None)),
        has_liar=True,
    )
    return replace(plan, entries_kept=0) if plan.updates_bytes_kept == 0 else plan


def _outer(seed: int) -> OuterSpec:
    """In two runs of three momentum has a limit that it meets."""
    chance = random.Random(f"outer {seed}")
    return OuterSpec(mu=chance.choice((0.5, 0.9)), gain_max=chance.choice((0.0, 1.25, 2.0)))


def _hosts(chance: random.Random, num_hosts: int) -> tuple[HostPlan, ...]:
    """The founder, some standbys, and learners, a few of whom are electors behind a NAT."""
    hosts = [FOUNDER]
    num_standbys = chance.randint(1, max(1, num_hosts - 4))
    for index in range(num_hosts - 1):
        rate_ppm = chance.choice((0, 0, 500, -500, 4_000, -4_000))
        if index < num_standbys:
            hosts.append(HostPlan(serves=True, elects=True, rate_ppm=rate_ppm))
        else:
            step_ms = chance.choice((60, 100, 150, 400))
            hosts.append(HostPlan(step_ms=step_ms, elects=chance.random() < 0.5, rate_ppm=rate_ppm))
    return tuple(hosts)


def _faults(chance: random.Random, hosts: tuple[HostPlan, ...], until_ms: int) -> tuple[PlannedFault, ...]:
    kinds: list[FaultKind] = ["crash", "crash", "freeze", "cut", "cut apart", "cut apart", "leave", "hand over"]
    kinds += ["slow disk", "unreachable"]
    pace_ms = chance.choice((1_500, 3_000, 6_000))
    at_ms = chance.choice((1_500, SETTLED_MS, SETTLED_MS))
    faults: list[PlannedFault] = []
    while at_ms < until_ms - 500:
        for_ms = min(int(chance.choice((300, 1_000, 2_500, 7_000, 15_000)) * chance.uniform(1, 1.5)), until_ms - at_ms)
        side = chance.sample(range(len(hosts)), chance.randint(1, max(1, len(hosts) // 2)))
        if chance.random() < 0.4:
            side[0] = SYNCER
        host = SYNCER if chance.random() < 0.45 else chance.randrange(len(hosts))
        faults.append(PlannedFault(kind=chance.choice(kinds), at_ms=at_ms, for_ms=for_ms, host=host, side=tuple(side)))
        at_ms += int(chance.expovariate(1 / pace_ms)) + 50
    if chance.random() < 0.15:
        learners = [index for index, host in enumerate(hosts) if host.step_ms and not host.elects]
        if len(learners) > 1:
            faults.append(PlannedFault(kind="crash", at_ms=until_ms // 2, for_ms=FOR_GOOD_MS, host=learners[-1]))
    return tuple(faults)


def _amendments(seed: int, sync: SyncSpec, seconds: float, until_ms: int) -> tuple[PlannedFault, ...]:
    """In one run of three the owner changes his mind, once or more."""
    chance = random.Random(f"owner {seed}")
    if chance.random() > 0.33:
        return ()
    wishes = (
        Changes(quorum=1, grace=not sync.grace),
        Changes(quorum=sync.quorum, eta=0.7, mu=0.25),
        Changes(minutes=seconds / 60 * chance.choice((0.7, 1.0, 1.1)), grace_gamma=0.25),
        Changes(commits=chance.choice((60, 300)), codec_up=CodecSpec(name="int8"), codec_down=CodecSpec(name="bf16")),
        Changes(tokens=chance.choice((5_000, 50_000, 0)), minutes=seconds / 60),
    )
    times = sorted(chance.randrange(3_000, until_ms) for _ in range(chance.choice((1, 1, 2, 4))))
    return tuple(PlannedFault(kind="amend", at_ms=at_ms, for_ms=0, changes=chance.choice(wishes)) for at_ms in times)


def _reforms(seed: int, hosts: tuple[HostPlan, ...], until_ms: int) -> tuple[PlannedFault, ...]:
    """In one run of eight the founder and others are away, the owner reforms, and some time later they come back."""
    chance = random.Random(f"reform {seed}")
    able = [index for index, host in enumerate(hosts) if host.serves]
    if chance.random() > 0.125 or len(able) < 2 or until_ms < 3 * SETTLED_MS:
        return ()
    at_ms = chance.randrange(SETTLED_MS, until_ms // 2)
    away = [0, *chance.sample(able[1:], len(able) // 2 if len(able) > 2 else 0)]
    gone = [
        PlannedFault(kind="crash", at_ms=at_ms, for_ms=chance.randrange(until_ms // 8, until_ms // 3), host=index)
        for index in away
    ]
    return (*gone, PlannedFault(kind="reform", at_ms=at_ms + chance.randrange(500, 4_000), for_ms=0))


def _odds(chance: random.Random) -> Odds:
    return Odds(
        update_lost=chance.choice((0.0, 0.0, 0.05)),
        apply_failed=chance.choice((0.0, 0.02)),
        upload_failed=chance.choice((0.0, 0.1)),
        bad_frame=chance.choice((0.0, 0.1)),
        merge_failed=chance.choice((0.0, 0.1)),
        twice=chance.choice((0.0, 0.1)),
        shrink=chance.choice((0.0, 0.0, 0.2)),
    )
