"""Estimate the time, the traffic and the servers of the fleet that `init` planned for.

Every figure comes from one `_Estimate`. It describes the schedule that the syncer settles on, and not the manifest's.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import NamedTuple

from geo_diloco.common.observability import size_text
from geo_diloco.config.quantities import tokens_text
from geo_diloco.learner.evaluation.cost import SLOW_S, evaluation_seconds
from geo_diloco.learner.schedule import STEPS_MIN
from geo_diloco.monitoring.outlook import duration_text
from geo_diloco.planning.plan import mbit_of
from geo_diloco.planning.recipes.capacity import (
    ALONE_SECONDS_MAX,
    MEASURED_LEARNERS_MAX,
    SERVER_CORES,
    ServerPlan,
    join_bytes,
)
from geo_diloco.planning.recipes.recipe import SITE_GPU_FLOPS, Recipe
from geo_diloco.planning.request import RunRequest
from geo_diloco.planning.rules.fine_tunes import FineTune
from geo_diloco.planning.rules.fitting import QualityRun
from geo_diloco.planning.rules.kinds import kind_of
from geo_diloco.planning.rules.links import FleetLinks
from geo_diloco.planning.rules.quality import FACTOR_MAX, FleetSize
from geo_diloco.planning.rules.schedule import LOAD_MAX, best_schedule, closing_s, shortest_interval
from geo_diloco.planning.rules.sharing import STEPS_ENOUGH
from geo_diloco.planning.rules.tuner import SHORTEN_BELOW
from geo_diloco.planning.rules.worth import Worth, worth_of
from geo_diloco.runtime.wire.plan_text import speed_up_text

_ADD_SERVER = (
    "  To add a server, copy invite.txt from the founder's folder to another machine, and run there:\n"
    "  geo-diloco join invite.txt --no-train --host 0.0.0.0 --announce HOST"
)
HOME_UP_MBIT = 20
HOME_DOWN_MBIT = 100
SITE_MBIT = 1000
"""The links that learners are assumed to have without `--uplink`."""
STAY_HOURS = 2
"""How long a volunteer is assumed to stay, before another takes the place and downloads the weights."""
_BYTES_PER_MBIT = 1e6 / 8
_SHORTFALL_MIN = 1.05
_STEP_FACTOR_MAX = 64
"""Steps that are longer by more than this factor are not suggested."""


class _Estimate(NamedTuple):
    settled: ServerPlan
    """With the step, the interval and the codecs that the syncer settles on."""
    seconds: float
    token_factor: float
    """The multiple of one machine's tokens that these learners need for its quality."""
    worth: Worth
    """Valid from scratch."""

    def num_bytes(self, mbit: float) -> float:
        """Return what a rate adds up to. Even the shortest run merges once."""
        return mbit * _BYTES_PER_MBIT * max(self.seconds, self.settled.sweep_seconds)


class _Downloads(NamedTuple):
    """What the volunteers of a public run fetch besides the updates."""

    newcomers: int = 0
    """Those who join after the start."""
    weight_bytes: float = 0
    corpus_bytes: float = 0


def estimate_lines(request: RunRequest, plan: ServerPlan) -> list[str]:
    uplink_mbit = mbit_of(request, "uplink")
    fleet = _estimate(plan, uplink_mbit)
    downloads = _downloads(fleet) if request.public else _Downloads()
    lines = [*_time_lines(request, plan, fleet), *_traffic_lines(fleet, downloads, plan.recipe)]
    recipe = plan.recipe
    if not (request.public or recipe.is_fine_tune) and _is_served(recipe):
        lines.append("  Peers without a copy in --data-dir also download their shares of the corpus.")
    if uplink_mbit and plan.learner_mbit()[0] > uplink_mbit:
        lines.append(
            f"warning: an uplink of {uplink_mbit:g} Mbit/s lets this run merge only rarely. Raise data.batch_size, or "
            "train fewer parameters (--lora)."
        )
    if not request.learners:
        return lines + (_capacity_lines(plan) if request.syncer_link else [])
    if plan.is_brief:
        return [*lines, "servers: the founder alone is enough for a run this short."]
    return [*lines, *_server_lines(plan, fleet, downloads), *_budget_lines(plan, fleet)]


def _links(plan: ServerPlan, uplink_mbit: float | None) -> FleetLinks:
    """Without `--syncer-link`, the servers limit nothing, and `_server_lines` says what link that takes."""
    up, down = (SITE_MBIT, SITE_MBIT) if plan.recipe.gpus else (HOME_UP_MBIT, HOME_DOWN_MBIT)
    servers = plan.servers * plan.link_mbit * _BYTES_PER_MBIT
    return FleetLinks(
        learners=plan.recipe.learners,
        learner_up=(uplink_mbit or up) * _BYTES_PER_MBIT,
        learner_down=max(uplink_mbit or 0, down) * _BYTES_PER_MBIT,
        server_up=servers,
        server_down=servers,
    )


def _estimate(servers: ServerPlan, uplink_mbit: float | None) -> _Estimate:
    recipe = servers.recipe
    links = _links(servers, uplink_mbit)
    rules = recipe.adaptive_manifest().rules()
    job, plan = recipe.job(recipe.learners, servers.step_seconds)
    job = replace(job, merge_s=servers.merge_seconds())
    schedule = best_schedule(job, links)
    interval = schedule.interval_steps
    first_steps = rules.sync.interval_steps
    is_dense = not (schedule.is_sparse_up or schedule.is_sparse_down)
    is_near_first = SHORTEN_BELOW * first_steps <= interval < first_steps
    if rules.is_from_scratch and is_dense and is_near_first:  # the syncer makes no change that is so small
        interval = first_steps
    up, down = job.codecs(schedule)
    coded = replace(recipe, manifest=replace(recipe.manifest, codec_up=up, codec_down=down))
    settled = replace(servers, recipe=coded, step_seconds=job.step_s)
    interval = max(interval, shortest_interval(settled.busy_seconds(), job.step_s))
    schedule = schedule._replace(interval_steps=interval)

    kind = kind_of(rules)
    plan = kind.with_schedule(plan, schedule)
    size = FleetSize.of([1.0] * recipe.learners, plan.step_samples)
    shape = (kind if isinstance(kind, QualityRun) else FineTune(rules)).shape(plan, size)
    steps = shape.steps / shape.widening * (1.0 if recipe.has_own_budget else min(FACTOR_MAX, shape.token_factor))
    return _Estimate(
        settled=replace(settled, recipe=coded.with_interval(interval)),
        seconds=steps * job.step_s + closing_s(job, links, schedule),
        token_factor=shape.token_factor,
        worth=worth_of(rules, plan, size, learners=recipe.learners, num_elements=recipe.parameters),
    )


def _downloads(fleet: _Estimate) -> _Downloads:
    """A volunteer keeps what it has read of the corpus, so it downloads no part twice."""
    recipe = fleet.settled.recipe
    newcomers = recipe.learners * int(fleet.seconds / 3600 / STAY_HOURS)
    copies = min(recipe.manifest.stop.tokens / max(1, recipe.corpus_tokens), recipe.learners + newcomers)
    return _Downloads(
        newcomers=newcomers,
        weight_bytes=newcomers * join_bytes(recipe, is_at_start=False),
        corpus_bytes=copies * recipe.corpus_bytes if _is_served(recipe) else 0,
    )


def _is_served(recipe: Recipe) -> bool:
    return any(part.serve for part in recipe.manifest.data.parts())


def _time_lines(request: RunRequest, plan: ServerPlan, fleet: _Estimate) -> list[str]:
    recipe = plan.recipe
    device, flops = recipe.assumed_device
    step = f"{plan.step_seconds:g} s per step"
    if not request.step_seconds:
        step = f"a guessed {step} on {device} ({flops / 1e12:g} TFLOP/s)"
    others = "" if request.learners else " (see --learners)"
    lines = [
        f"time at best: {duration_text(fleet.seconds)} with {_count(recipe.learners, 'learner')}{others}, at {step}."
    ]
    rented = replace(recipe, gpus=1)
    if recipe.guess_seconds(1, plan.step_seconds) < ALONE_SECONDS_MAX:
        lines.append("  One machine would do: this run is over about as soon as others have joined it.")
    elif recipe.learners > 1 or recipe.gpus != 1 or request.step_seconds:
        seconds = rented.guess_seconds(1, rented.step_operations() / SITE_GPU_FLOPS)
        amount = "only minutes" if seconds < ALONE_SECONDS_MAX else duration_text(seconds)
        lines.append(
            f"  One rented H100 would take {amount} for this budget. That is an estimate from "
            f"{SITE_GPU_FLOPS / 1e12:g} TFLOP/s, and a small model reaches less."
        )
    return lines + (_worth_lines(request, plan, fleet) if recipe.learners > 1 else [])


def _worth_lines(request: RunRequest, plan: ServerPlan, fleet: _Estimate) -> list[str]:
    recipe = plan.recipe
    learners = f"{recipe.learners:,} learners"
    factor = fleet.token_factor / _estimate(plan.with_learners(1), mbit_of(request, "uplink")).token_factor
    worth = fleet.worth._replace(machines=recipe.learners / factor)
    lines = [] if recipe.is_fine_tune else [f"worth: {learners} {speed_up_text(worth)}."]
    budget = recipe.manifest.stop.tokens
    if request.tokens is not None:
        lines += token_shortfall_lines(learners, factor, f"--tokens {tokens_text(budget * factor)}")
    elif recipe.has_own_budget:
        lines += shortfall_lines(learners, budget / recipe.corpus_tokens, factor)
    elif fleet.token_factor > FACTOR_MAX:
        lines.append(f"The run is too short for {learners} on such links, so some of them would rest.")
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


def _traffic_lines(fleet: _Estimate, downloads: _Downloads, written: Recipe) -> list[str]:
    """The total is what all learners send and receive, which the host of a server or a relay may charge for."""
    recipe = fleet.settled.recipe
    up, updates, commits = fleet.settled.learner_mbit()
    down = updates + commits
    joining = recipe.learners * join_bytes(recipe, is_at_start=True) + downloads.weight_bytes + downloads.corpus_bytes
    total = recipe.learners * fleet.num_bytes(up + down) + joining
    part = f", of which {size_text(round(joining))} is for joining" if joining else ""
    lines = [
        f"traffic in the whole run: about {size_text(round(total))}{part}. A relay would send as much.",
        f"  Each learner sends {_rate(up)} and receives {_rate(down)}, with a merge every "
        f"{_count(recipe.manifest.sync.interval_steps, 'step')}.",
    ]
    if (first := written.manifest.sync.interval_steps) != recipe.manifest.sync.interval_steps:
        lines.append(f"  The run settles on that by itself, from the manifest's interval_steps = {first}.")
    if downloads.newcomers:
        lines.append(
            f"  If each volunteer stays for {STAY_HOURS} hours, {downloads.newcomers:,} more join during the run."
        )
    return lines


def _server_lines(plan: ServerPlan, fleet: _Estimate, downloads: _Downloads) -> list[str]:
    """`plan` has the manifest's interval. If its servers can't carry that one, the run merges too rarely."""
    learners = _count(plan.recipe.learners, "learner")
    servers = _count(plan.servers, "server")
    if plan.fits():
        standbys = f" and {_count(plan.servers - 1, 'standby')}" if plan.servers > 1 else ""
        lines = [f"servers: a fleet of {learners} needs {servers} with {SERVER_CORES} cores: the founder{standbys}."]
    else:
        lines = [f"warning: a fleet of {learners} does not fit on {servers}, so it would merge too rarely."]
    load = fleet.settled.load()
    sent = load.egress_mbit + (downloads.weight_bytes + downloads.corpus_bytes) / fleet.num_bytes(1) / plan.servers
    rates = f"  A server receives {_rate(load.ingress_mbit)} and sends {_rate(sent)}"
    link = _link_flag(load.ingress_mbit, sent)
    if math.isinf(plan.link_mbit):
        lines.append(f"{rates}, so it needs a link of {link}. For a slower one, set --syncer-link.")
    elif sent > plan.link_mbit:
        lines.append(f"{rates}.\nwarning: to serve those who join, it needs a link of {link}, or `start --publish`.")
    else:
        lines.append(f"{rates}, on its link of {plan.link_mbit:,g} Mbit/s.")
    if downloads.newcomers:
        lines.append(_bucket_line(fleet, downloads))
    if not plan.fits():
        lines += _remedy_lines(plan)
    return [*lines, _ADD_SERVER] if plan.servers > 1 else lines


def _bucket_line(fleet: _Estimate, downloads: _Downloads) -> str:
    """The servers upload each file once. Newcomers of one sweep share a copy of the weights."""
    recipe = fleet.settled.recipe
    _, updates, commits = fleet.settled.learner_mbit()
    shared = min(1.0, fleet.seconds / fleet.settled.sweep_seconds / downloads.newcomers)
    files = shared * downloads.weight_bytes + min(downloads.corpus_bytes, recipe.corpus_bytes)
    uploaded = updates + recipe.learners * commits + files / fleet.num_bytes(1)
    served = recipe.learners * fleet.num_bytes(updates) + downloads.weight_bytes + downloads.corpus_bytes
    return (
        f"  With `start --publish`, a bucket sends {size_text(round(served))} of the traffic, and all servers "
        f"together only {_rate(uploaded)}."
    )


def _capacity_lines(plan: ServerPlan) -> list[str]:
    """Say how many learners the fewest and the most servers carry with unchanged settings."""
    most = replace(plan, servers=plan.servers_max)
    count = plan.most_learners()
    text = f"servers: the founder alone, with {SERVER_CORES} cores, carries {_count(count, 'learner')}"
    if most.most_learners() > count:
        text += f"; {most.servers} servers carry {most.most_learners():,}"
    lines = [f"{text}."]
    if count < MEASURED_LEARNERS_MAX:
        lines.append(f"  bottleneck: {plan.with_learners(count + 1).bottleneck()[0]}.")
    return [*lines, "  Set --learners to choose the settings and the token budget for your fleet.", _ADD_SERVER]


def _remedy_lines(plan: ServerPlan) -> list[str]:
    remedies = []
    if count := plan.most_learners():  # with a margin, because the budget and the batch size change with the count
        remedies.append(f"--learners {max(1, count * 9 // 10)}")
    if (load := plan.load()).processor <= LOAD_MAX:
        remedies.append(f"--syncer-link {_link_flag(load.ingress_mbit, load.egress_mbit)}")
    if (factor := math.ceil(plan.bottleneck()[1] / LOAD_MAX)) <= _STEP_FACTOR_MAX:
        remedies.append(f"steps that take {factor} times as long: multiply data.batch_size and stop.tokens by {factor}")
    cause = f"  bottleneck: {plan.bottleneck()[0]}."
    if not remedies:
        return [f"{cause} No single change would do. Combine fewer learners, a faster link and a smaller model."]
    choices = (f"  {'or ' if place else ''}{remedy}" for place, remedy in enumerate(remedies))
    return [f"{cause} It would fit with:", *choices]


def _budget_lines(plan: ServerPlan, fleet: _Estimate) -> list[str]:
    steps, joining = plan.recipe.steps_per_learner, plan.joining_seconds()
    if steps < STEPS_ENOUGH:
        parts = plan.recipe.step_tokens // plan.recipe.smallest_step
        steps = min(STEPS_ENOUGH, steps * min(plan.recipe.learners, parts))
    lines = []
    if steps < STEPS_MIN // 2:
        lines.append("warning: each learner takes too few steps to train well. Use fewer learners, or a longer run.")
    if joining > fleet.seconds / 2:
        lines.append(
            f"warning: sending the model to all learners takes at least {duration_text(joining)}, so many will miss "
            "much of the run.\nRaise stop.tokens, or use fewer learners."
        )
    if plan.recipe.learners > MEASURED_LEARNERS_MAX:
        lines.append(f"warning: no run with more than {MEASURED_LEARNERS_MAX:,} learners has been tested.")
    return lines


def _link_flag(received_mbit: float, sent_mbit: float) -> str:
    """Return the link that carries these rates as a value for --syncer-link, rounded up to two digits."""
    mbit = max(received_mbit, sent_mbit) / LOAD_MAX
    unit = 10 ** max(0, math.floor(math.log10(mbit)) - 1)
    mbit = math.ceil(mbit / unit) * unit
    return f"{mbit / 1000:g}gbit" if mbit >= 1000 else f"{mbit:g}mbit"


def _rate(mbit: float) -> str:
    return f"{mbit:,.{max(0, 2 - math.floor(math.log10(mbit)))}f} Mbit/s"


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
