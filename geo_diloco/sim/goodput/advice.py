"""Suggest run settings for a fleet, with a reason for each."""

from __future__ import annotations

from dataclasses import dataclass, replace

from geo_diloco.manifest.codecs import CODECS, DEFAULT_CODEC, typical_bits
from geo_diloco.planning.rules.schedule import LOAD_MAX, shortest_interval
from geo_diloco.sim.goodput.fleet import Fleet, FleetOutcome, Machine


@dataclass(frozen=True, kw_only=True)
class Advice:
    """A run setting's current value, its suggested value, and the reason."""

    rule: str
    now: str
    value: str
    reason: str


INTERVALS = (24, 32, 48, 64, 96, 128, 192, 256, 384, 512)
"""Candidate values of H. The first is the default, for which the other default settings were tuned."""
WORK_COVERED = 0.8
"""Fraction of the fleet's work that should come from machines whose links are fast enough."""


def advise(fleet: Fleet, outcome: FleetOutcome, without_volunteers: FleetOutcome) -> tuple[Fleet, tuple[Advice, ...]]:
    """Return a copy of the fleet with suitable values of K, H, tau and the codec, and an `Advice` for each setting.

    Machines are weighted by the time in which they train. `without_volunteers` is the predicted outcome with only the
    machines that the run can rely on.
    """
    is_sparse = fleet.codec == "sparse"
    coded = fleet if is_sparse else replace(fleet, codec=DEFAULT_CODEC, codec_down=None)
    step_s = _pace_step_s(fleet, outcome)
    slowest = _limiting_machine(coded, outcome)
    link_s, direction, mbit = max(
        (coded.model_up_s(slowest), "up", slowest.up_mbit), (coded.model_down_s(slowest), "down", slowest.down_mbit)
    )
    wanted = shortest_interval(link_s, step_s)
    interval = next((h for h in INTERVALS if h >= wanted), INTERVALS[-1])
    if wanted <= INTERVALS[0]:
        busy = f"which is less than {LOAD_MAX:.0%} of {INTERVALS[0]} steps of {_short(step_s)} s, the default"
    else:
        busy = f"and with {wanted:,} steps of {_short(step_s)} s it is busy {LOAD_MAX:.0%} of the time"
    beyond = f"; even {INTERVALS[-1]} is not enough for it" if wanted > INTERVALS[-1] else ""
    quorum = max(1, min(without_volunteers.five_percent, round(outcome.training / 2)))
    advice = (
        Advice(
            rule="K",
            now=str(fleet.quorum),
            value=str(quorum),
            reason=f"half of the {outcome.training:.1f} machines that train on average, but at least 1 and no more "
            f"than train in 95 % of the time without volunteers ({without_volunteers.five_percent}); the grace window "
            "adds more if that delays nobody",
        ),
        Advice(
            rule="H",
            now=str(fleet.interval_steps),
            value=str(interval),
            reason=f"the link of {slowest.name} ({mbit:g} Mbit/s {direction}; machines that do {WORK_COVERED:.0%} of "
            f"the work have no slower one) takes {_short(link_s)} s for all fragments, {busy}{beyond}",
        ),
        Advice(
            rule="tau",
            now=str(fleet.overlap_steps),
            value="0",
            reason="a round that has its quorum then waits for every machine that is expected to deliver, whereas "
            "a larger tau leaves out distant or slower ones; training continues in both cases",
        ),
        Advice(
            rule="codec",
            now=fleet.codec,
            value=coded.codec,
            reason=f"a parameter takes {typical_bits(coded.codec, coded.density_up):g} bits on the link "
            f"instead of {CODECS['none'].typical_bits:g}"
            + ("" if is_sparse else ", with no measured difference in loss"),
        ),
    )
    return replace(coded, quorum=quorum, interval_steps=interval, overlap_steps=0), advice


def _short(number: float) -> str:
    return f"{number:,.0f}" if number >= 10 else f"{number:.2g}"


def _pace_step_s(fleet: Fleet, outcome: FleetOutcome) -> float:
    """Return the median step time, weighted by each machine's tokens over the whole run."""
    paces = sorted(zip([machine.pace_s for machine in fleet.machines], outcome.trains, strict=True))
    half, before = sum(share / pace_s for pace_s, share in paces) / 2, 0.0
    for pace_s, share in paces:
        before += share / pace_s
        if before > half * (1 + 1e-9):
            return pace_s
    return paces[-1][0]


def _limiting_machine(fleet: Fleet, outcome: FleetOutcome) -> Machine:
    """Return the machine whose link speed the settings must allow for.

    Machines are taken from the fastest link to the slowest, until they do the fraction `WORK_COVERED` of the fleet's
    work. The last one taken is returned.
    """

    def link_s(machine: Machine) -> float:
        return max(fleet.model_up_s(machine), fleet.model_down_s(machine))

    work = [share / machine.pace_s for machine, share in zip(fleet.machines, outcome.trains, strict=True)]
    covered, chosen = 0.0, fleet.machines[0]
    for machine, machine_work in sorted(
        zip(fleet.machines, work, strict=True), key=lambda each: (link_s(each[0]), each[0].name)
    ):
        if covered >= WORK_COVERED * sum(work) * (1 - 1e-9):
            break
        chosen, covered = machine, covered + machine_work
    return chosen
