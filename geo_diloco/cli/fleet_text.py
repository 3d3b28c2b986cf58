"""Describe the servers and the token budget that `init` planned for a fleet."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import NamedTuple

from geo_diloco.common.observability import size_text
from geo_diloco.config.quantities import tokens_text
from geo_diloco.learner.evaluation.cost import SLOW_S, evaluation_seconds
from geo_diloco.learner.schedule import STEPS_MIN
from geo_diloco.models.builder import run_layout
from geo_diloco.monitoring.outlook import duration_text
from geo_diloco.planning.recipes.capacity import (
    ALONE_SECONDS_MAX,
    MEASURED_LEARNERS_MAX,
    SERVER_CORES,
    STAY_S,
    STUDIED_INTERVAL_MAX,
    ServerPlan,
    churn_traffic,
    join_bytes,
)
from geo_diloco.planning.recipes.recipe import Recipe
from geo_diloco.planning.rules.fine_tunes import FineTune
from geo_diloco.planning.rules.fitting import QualityRun
from geo_diloco.planning.rules.kinds import kind_of
from geo_diloco.planning.rules.links import FleetLinks
from geo_diloco.planning.rules.quality import FACTOR_MAX, FleetSize
from geo_diloco.planning.rules.schedule import LOAD_MAX, best_schedule, closing_s
from geo_diloco.planning.rules.sharing import MERGES_ENOUGH, STEPS_ENOUGH
from geo_diloco.planning.rules.tuner import SHORTEN_BELOW
from geo_diloco.planning.rules.worth import Worth, worth_of
from geo_diloco.runtime.wire.plan_text import speed_up_text

_ADD_SERVER = (
    "To add a server, copy invite.txt from the founder's folder to another machine, and run there:\n"
    "  geo-diloco join invite.txt --no-train --host 0.0.0.0 --announce HOST"
)
HOME_UP_MBIT = 20
HOME_DOWN_MBIT = 100
SITE_MBIT = 1000
"""The links that estimates assume unless flags describe them."""
_FLEET_SIZES = (1, 2, 4, 8)
_HOUR_S = 3600
_DAY_S = 24 * _HOUR_S
_SHORTFALL_MIN = 1.05
_STEP_FACTOR_MAX = 64
"""Steps that are longer by more than this factor are not suggested."""


def assumed_links(server_mbit: float | None, uplink_mbit: float | None, *, is_site: bool = False) -> FleetLinks:
    """Return the links of one learner and of a founder with a relay, at home or in a datacentre."""
    up = SITE_MBIT if is_site else HOME_UP_MBIT
    down = SITE_MBIT if is_site else HOME_DOWN_MBIT
    return FleetLinks(
        learners=1,
        learner_up=(uplink_mbit or up) * 1e6 / 8,
        learner_down=max(uplink_mbit or 0, down) * 1e6 / 8,
        server_up=(server_mbit or up) * 1e6 / 8,
        server_down=(server_mbit or down) * 1e6 / 8,
        has_cache=True,
    )


class _Estimate(NamedTuple):
    seconds: float
    merges: float
    """How often each weight is merged within the manifest's budget, before the closing rounds."""
    relayed_bytes: float
    token_factor: float
    """The multiple of one machine's tokens that these learners need for its quality."""
    worth: Worth
    """Valid from scratch."""
    interval_steps: int
    up_mbit: float
    down_mbit: float
    """The traffic of one learner."""


def _estimate(recipe: Recipe, step_seconds: float, links: FleetLinks) -> _Estimate:
    rules = recipe.adaptive_manifest().rules()
    job, plan = recipe.job(links.learners, step_seconds)
    server = ServerPlan(recipe=recipe, layout=run_layout(recipe.manifest), step_seconds=step_seconds)
    job = replace(job, merge_s=server.with_learners(links.learners).merge_seconds())
    schedule = best_schedule(job, links)
    first_steps = rules.sync.interval_steps
    is_dense = not (schedule.is_sparse_up or schedule.is_sparse_down)
    is_near_first = SHORTEN_BELOW * first_steps <= schedule.interval_steps < first_steps
    if rules.is_from_scratch and is_dense and is_near_first:  # the syncer makes no change that is so small
        schedule = schedule._replace(interval_steps=first_steps)
    kind = kind_of(rules)
    plan = kind.with_schedule(plan, schedule)
    size = FleetSize.of([1.0] * links.learners, plan.step_samples)
    shape = (kind if isinstance(kind, QualityRun) else FineTune(rules)).shape(plan, size)
    steps = shape.steps / shape.widening * (1.0 if recipe.has_own_budget else min(FACTOR_MAX, shape.token_factor))
    sweeps = max(1.0, steps / schedule.interval_steps)
    sweep_s = schedule.interval_steps * job.step_s
    up_bytes, down_bytes = map(job.num_bytes, job.codecs(schedule))
    return _Estimate(
        seconds=steps * job.step_s + closing_s(job, links, schedule),
        merges=shape.steps / shape.widening / schedule.interval_steps,
        relayed_bytes=links.learners * (sweeps * (up_bytes + down_bytes) + join_bytes(recipe, is_at_start=True)),
        token_factor=shape.token_factor,
        worth=worth_of(rules, plan, size, learners=links.learners, num_elements=recipe.parameters),
        interval_steps=schedule.interval_steps,
        up_mbit=8 * up_bytes / sweep_s / 1e6,
        down_mbit=8 * down_bytes / sweep_s / 1e6,
    )


def time_lines(
    recipe: Recipe, step_seconds: float | None, links: FleetLinks, *, counts_tokens: bool = False
) -> list[str]:
    """Say how long the run takes with few and with several learners, and how many are worth their set-up.

    `counts_tokens` says that the owner has set the budget in tokens.
    """
    seconds = step_seconds or recipe.guess_step_seconds()
    most = _FLEET_SIZES[-1]
    expected = recipe.learners if recipe.learners > 1 else most
    counts = sorted({*_FLEET_SIZES, expected})
    estimates = {count: _estimate(recipe, seconds, replace(links, learners=count)) for count in counts}
    times = (f"{duration_text(each.seconds)} with {count:,}" for count, each in estimates.items())
    origin = "" if step_seconds else "a guessed "
    lines = [f"time at best: {', '.join(times)} learners, at {origin}{seconds:g} s per step."]
    if recipe.guess_seconds(1, seconds) < ALONE_SECONDS_MAX:
        lines.append("One machine would do: this run is over about as soon as others have joined it.")
    factor = estimates[expected].token_factor / estimates[1].token_factor
    if not recipe.is_fine_tune:
        fleet_worth = estimates[expected].worth._replace(machines=expected / factor)
        worth = f"worth: {expected:,} learners {speed_up_text(fleet_worth)}."
        lines.append(worth if recipe.learners > 1 else f"{worth} Give --learners for another number.")
    fleet = f"{expected:,} learners"
    budget = recipe.manifest.stop.tokens
    if counts_tokens:
        lines += token_shortfall_lines(fleet, factor, f"--tokens {tokens_text(budget * factor)}")
    elif recipe.has_own_budget:
        lines += shortfall_lines(fleet, budget / recipe.corpus_tokens, factor)
    elif estimates[expected].token_factor > FACTOR_MAX:
        lines.append(f"The run is too short for {expected:,} learners on such links, so some of them would rest.")
    relayed = round(estimates[most].merges)
    direct = round(_estimate(recipe, seconds, replace(links, learners=most, has_cache=False)).merges)
    if direct < min(relayed, MERGES_ENOUGH):
        lines.append(
            f"A founder's uplink of {8 * links.server_up / 1e6:g} Mbit/s lets {most} learners merge "
            f"{_count(direct, 'time')}, or {relayed} with a relay. More merges teach more from each token."
        )
    return lines


def shortfall_lines(fleet: str, epochs: float, factor: float) -> list[str]:
    """Say what a budget that the owner has set is likely to cost a fleet that needs `factor` times the tokens."""
    return token_shortfall_lines(fleet, factor, f"--epochs {float(f'{epochs * factor:.3g}'):g}")


def token_shortfall_lines(fleet: str, factor: float, remedy: str) -> list[str]:
    if factor < _SHORTFALL_MIN:
        return []
    return [
        f"note: {fleet} are likely to learn only as much from this budget as one does from {1 / factor:.0%} of it. "
        f"To match one on the whole of this budget, they need `{remedy}`."
    ]


def evaluation_lines(recipe: Recipe) -> list[str]:
    """Say who measures the held-out loss and how long that takes, if it is slow on the founder's CPU."""
    if recipe.manifest.data.own is not None:
        return []
    on_cpu = max(1.0, evaluation_seconds(recipe.manifest, recipe.parameters, on_gpu=False))
    if on_cpu <= SLOW_S:
        return []
    lines = [f"held-out loss: a measurement takes a guessed {duration_text(on_cpu)} on the founder's CPU."]
    if recipe.on_gpu:
        on_gpu = max(1.0, evaluation_seconds(recipe.manifest, recipe.parameters, on_gpu=True))
        lines.append(f"Learners that run `join` on GPUs measure it instead, in {duration_text(on_gpu)}.")
    return lines


def traffic_lines(recipe: Recipe, step_seconds: float | None, links: FleetLinks) -> list[str]:
    """State the traffic, which a relay's host may charge for: in total for a run under an hour, else as rates."""
    seconds = step_seconds or recipe.guess_step_seconds()
    learners = recipe.learners if recipe.learners > 1 else _FLEET_SIZES[-1]
    if _estimate(recipe, seconds, replace(links, learners=recipe.learners)).seconds >= _HOUR_S:
        return _rate_lines(recipe, seconds, links, learners) + _corpus_lines(recipe)
    alone = _total_text(recipe, seconds, links, 1)
    together = _total_text(recipe, seconds, links, learners)
    return [
        f"traffic in the whole run: about {alone} with 1 learner, {together} with {learners:,}. A relay sends as much.",
        *_corpus_lines(recipe),
    ]


def _corpus_lines(recipe: Recipe) -> list[str]:
    if recipe.is_fine_tune or not any(part.serve for part in recipe.manifest.data.parts()):
        return []
    return ["  Peers without a copy in --data-dir also download the corpus: learners their shares, and standbys all."]


def _total_text(recipe: Recipe, seconds: float, links: FleetLinks, learners: int) -> str:
    return size_text(round(_estimate(recipe, seconds, replace(links, learners=learners)).relayed_bytes))


def _rate_lines(recipe: Recipe, seconds: float, links: FleetLinks, learners: int) -> list[str]:
    fleet = _estimate(recipe, seconds, replace(links, learners=learners))
    up = fleet.up_mbit
    down = fleet.down_mbit
    relayed = learners * (up + down)
    hourly = size_text(round(relayed * 1e6 / 8 * _HOUR_S))
    return [
        f"links: {learners:,} learners merge every {_count(fleet.interval_steps, 'step')}. Each sends {_rate(up)} and "
        f"receives {_rate(down)}.",
        f"  The syncer's site receives {_rate(learners * up)}, and sends {_rate(learners * down)}, or "
        f"{_rate(down)} through a relay.",
        f"relay: if the run uses one, it sends {_rate(relayed)}: about {hourly} an hour, and "
        f"{size_text(round(fleet.relayed_bytes))} in the whole run.",
        "  On slower links, or under the relay's limit (`bootstrap --max-up`), the run merges less often.",
        *(_churn_lines(recipe, seconds, fleet) if recipe.learners > 1 and fleet.seconds > STAY_S else ()),
    ]


def _churn_lines(recipe: Recipe, step_seconds: float, fleet: _Estimate) -> list[str]:
    """State what volunteers who come and go cost, with and without a public location."""
    sweep_s = fleet.interval_steps * step_seconds
    update_bytes = fleet.down_mbit * 1e6 / 8 * sweep_s
    traffic = churn_traffic(recipe, update_bytes=update_bytes, sweep_s=sweep_s, step_seconds=step_seconds)

    def daily(bytes_per_s: float) -> str:
        return size_text(round(bytes_per_s * _DAY_S))

    def amounts(bytes_per_s: float) -> str:
        return f"{_rate(8 * bytes_per_s / 1e6)}, or {size_text(round(bytes_per_s * fleet.seconds))} in the whole run"

    corpus = f", {daily(traffic.corpus)} of the corpus" if traffic.corpus else ""
    return [
        f"volunteers: if each stays for {STAY_S // _HOUR_S} hours, {recipe.learners * _DAY_S // STAY_S:,} join in a "
        f"day. The servers then send {daily(traffic.joins)} a day to newcomers{corpus} and {daily(traffic.updates)} of "
        "updates.",
        f"  Together that is {amounts(traffic.total)}, and the link of each server needs its part.",
        f"  With `start --publish`, a bucket sends it instead, and the servers only {amounts(traffic.published)}.",
    ]


def fleet_lines(plan: ServerPlan, start: ServerPlan) -> list[str]:
    """Describe the plan for a given number of learners. `start` has the settings before they were fitted to it."""
    load, learners = plan.load(), _count(plan.recipe.learners, "learner")
    resource, share = plan.bottleneck()
    servers = _count(plan.servers, "server")
    if plan.fits():
        standbys = f" and {_count(plan.servers - 1, 'standby')}" if plan.servers > 1 else ""
        lines = [f"servers: a fleet of {learners} needs {servers} with {SERVER_CORES} cores: the founder{standbys}."]
    else:
        lines = [f"warning: a fleet of {learners} does not fit on {servers}, the most that can share this run's merge."]
    lines += [
        f"With a merge every {_count(plan.recipe.manifest.sync.interval_steps, 'step')}, a server receives "
        f"{_rate(load.ingress_mbit)}, sends {_rate(load.egress_mbit)} and uses {load.processor:,.0%} of its processor.",
        f"bottleneck: {resource}, at {share:,.0%} of its capacity; init plans for at most {LOAD_MAX:.0%}.",
    ]
    if math.isinf(plan.link_mbit):
        lines.append(f"A server needs a link of {_link_flag(plan)}. If yours is slower, set --syncer-link.")
    elif plan.fits() and (needed := plan.servers_with_churn()) > plan.servers:
        lines.append(
            f"warning: that is for learners that stay. Volunteers who come and go need `start --publish`, or the links "
            f"of {needed} such servers."
        )
    if not plan.fits():
        lines += _remedy_lines(plan)
    elif (unchanged := start.with_fewest_servers()).fits() and unchanged.servers > plan.servers:
        manifest = start.recipe.manifest
        lines.append(
            f"The {manifest.codec_up.name} codec at {manifest.sync.interval_steps} steps would reach a lower loss, "
            f"but needs {unchanged.servers} servers."
        )
    interval = plan.recipe.longest_interval(STUDIED_INTERVAL_MAX)
    if interval < STUDIED_INTERVAL_MAX and (plan.servers > 1 or not plan.fits()):
        lines.append(
            f"The token budget limits the interval to {_count(interval, 'step')}; a longer run raises that limit."
        )
    return [*lines, _ADD_SERVER, *_budget_lines(plan)]


def capacity_lines(plan: ServerPlan) -> list[str]:
    """Say how many learners the fewest and the most servers carry with unchanged settings."""
    most = replace(plan, servers=plan.servers_max)
    count = plan.most_learners()
    text = f"servers: the founder alone, with {SERVER_CORES} cores, carries {_count(count, 'learner')}"
    if most.most_learners() > count:
        text += f"; {most.servers} servers carry {most.most_learners():,}"
    lines = [f"{text}."]
    if count < MEASURED_LEARNERS_MAX:
        lines.append(f"bottleneck: {plan.with_learners(count + 1).bottleneck()[0]}.")
    return [*lines, "Set --learners to choose the settings and the token budget for your fleet.", _ADD_SERVER]


def _remedy_lines(plan: ServerPlan) -> list[str]:
    remedies = []
    if count := plan.most_learners():  # with a margin, because the budget and the batch size change with the count
        remedies.append(f"--learners {max(1, count * 9 // 10)}")
    if plan.load().processor <= LOAD_MAX:
        remedies.append(f"--syncer-link {_link_flag(plan)}")
    if (factor := math.ceil(plan.bottleneck()[1] / LOAD_MAX)) <= _STEP_FACTOR_MAX:
        remedies.append(f"steps that take {factor} times as long: multiply data.batch_size and stop.tokens by {factor}")
    if not remedies:
        return ["No single change would make it fit. Combine fewer learners, a faster link and a smaller model."]
    return ["It would fit with:", *(f"  {'or ' if place else ''}{remedy}" for place, remedy in enumerate(remedies))]


def _budget_lines(plan: ServerPlan) -> list[str]:
    steps, joining = plan.recipe.steps_per_learner, plan.joining_seconds()
    seconds = steps * plan.step_seconds
    if steps < STEPS_ENOUGH:
        parts = plan.recipe.step_tokens // plan.recipe.smallest_step
        steps = min(STEPS_ENOUGH, steps * min(plan.recipe.learners, parts))
    lines = [f"budget: each learner takes about {_count(steps, 'step')}, in {duration_text(seconds)}."]
    if steps < STEPS_MIN // 2:
        lines.append("warning: that is too few steps to train well. Use fewer learners, more data or a longer run.")
    if joining > seconds / 2:
        lines.append(
            f"warning: sending the model to all learners takes at least {duration_text(joining)}, so many will miss "
            "much of the run.\nRaise stop.tokens, or use fewer learners."
        )
    if plan.recipe.learners > MEASURED_LEARNERS_MAX:
        lines.append(f"warning: no run with more than {MEASURED_LEARNERS_MAX:,} learners has been tested.")
    return lines


def _link_flag(plan: ServerPlan) -> str:
    """Return the link that the plan needs as a value for --syncer-link, rounded up to two digits."""
    mbit = plan.link_needed_mbit()
    unit = 10 ** max(0, math.floor(math.log10(mbit)) - 1)
    mbit = math.ceil(mbit / unit) * unit
    return f"{mbit / 1000:g}gbit" if mbit >= 1000 else f"{mbit:g}mbit"


def _rate(mbit: float) -> str:
    return f"{mbit:,.{0 if mbit >= 100 else 2}f} Mbit/s"


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
