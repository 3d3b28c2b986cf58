"""Estimate what a fleet of learners asks of a run's servers, and choose settings that they can carry.

The servers are the founder and the standbys, with the fragments spread evenly over them. Each one receives and merges
the deltas of its own fragments, sends their updates to every learner and every other server, and applies the other
servers' updates. The syncer also sends every commit to every learner. A sweep merges every fragment once.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Literal

from geo_diloco.manifest import CodecSpec
from geo_diloco.manifest.codecs import typical_bits
from geo_diloco.models.hub import is_public
from geo_diloco.numerics.fragments import Layout
from geo_diloco.numerics.fused import ELEMENTS_MIN
from geo_diloco.planning.recipes.recipe import Recipe
from geo_diloco.planning.rules.schedule import LOAD_MAX, USUAL_SPARSE_COSTS, shortest_interval
from geo_diloco.planning.rules.sharing import INTERVAL_MIN
from geo_diloco.protocol.plan import PLANNED_CODEC

SERVERS_MAX = 8
"""The most servers that share the merge."""
SERVER_CORES = 4
"""The assumed number of cores of a server."""
UPLINK_INTERVAL_MAX = 500
"""The longest interval that is chosen for a learner's uplink, which no number of servers can relieve."""
STUDIED_INTERVAL_MAX = 96
"""The longest interval whose loss the quality study has measured."""
MERGES_MANY = 200
"""A run from scratch may exceed that interval while it still merges each fragment this often."""
THIN_COST = 1.3 * USUAL_SPARSE_COSTS.both
THIN_COST_FROM_SCRATCH = 5.2
"""A manifest's sparse codecs send less than a plan's, and cost as much as an interval that is this much longer."""
MEASURED_LEARNERS_MAX = 1000
"""The largest fleet that `benchmarks.parts syncer` has measured."""

ALONE_SECONDS_MAX = 120
"""A run that ends within this time gains nothing from more machines, since they take about as long to join."""

Resource = Literal["ingress", "egress", "processor"]


@dataclass(frozen=True)
class MergeCost:
    """A codec's processor time, in nanoseconds per parameter."""

    delta: float
    """Checking and adding one delta. For `sparse`, this is the time per value sent."""
    outer_step: float
    apply: float
    """Applying another server's update."""


# See "Merge cost" in benchmarks/README.md. The last two rows are without compiled kernels, so
# they overestimate the cost of large sparse fragments.
MERGE_COSTS = {
    "int4": MergeCost(delta=3.1, outer_step=11.1, apply=6.5),
    "int4, small fragments": MergeCost(delta=5.7, outer_step=22.2, apply=7.4),
    "sparse": MergeCost(delta=39.0, outer_step=37.0, apply=7.4),
}
RECEIVE_S_PER_GB = 4.6
SEND_S_PER_GB = 3.3
CONTRIBUTION_S = 0.00037
"""The syncer's time for the messages and decisions of one contribution."""
COMMIT_BYTES_PER_LEARNER = 66
"""The compressed size of one participant in a commit."""


@dataclass(frozen=True, kw_only=True)
class ServerLoad:
    """The load of the busiest server."""

    ingress_mbit: float
    egress_mbit: float
    processor: float
    """The share of a sweep for which the cores are busy, or the busiest thread if that is more."""


@dataclass(frozen=True, kw_only=True)
class ServerPlan:
    """A run's settings, and the servers that carry its `recipe.learners` learners."""

    recipe: Recipe
    layout: Layout
    step_seconds: float
    link_mbit: float = math.inf
    """The rate of each server's link in each direction; infinite if it is unknown."""
    servers: int = 1

    @property
    def servers_max(self) -> int:
        return min(SERVERS_MAX, self.layout.num_fragments)

    @property
    def sweep_seconds(self) -> float:
        return self.recipe.manifest.sync.interval_steps * self.step_seconds

    def learner_mbit(self) -> tuple[float, float, float]:
        """Return the rates of one learner's deltas, of its updates, and of the commits that it receives."""
        recipe = self.recipe
        up = recipe.mbit(recipe.manifest.codec_up, self.step_seconds)
        down = recipe.mbit(recipe.manifest.codec_down, self.step_seconds)
        commit_bytes = COMMIT_BYTES_PER_LEARNER * recipe.learners * self.layout.num_fragments
        return up, down, 8 * commit_bytes / self.sweep_seconds / 1e6

    def load(self) -> ServerLoad:
        """Estimate the load of a syncer that merges as many fragments as any other server."""
        recipe, manifest, learners = self.recipe, self.recipe.manifest, self.recipe.learners
        sweep_s, fragments = self.sweep_seconds, self.layout.num_fragments
        own_fragments = math.ceil(fragments / self.servers)
        own = own_fragments / fragments

        up, down, commits = self.learner_mbit()
        ingress = own * learners * up + (1 - own) * down
        egress = (own * down + commits) * (learners + self.servers - 1)

        is_large = max(self.layout.num_elements) >= ELEMENTS_MIN
        delta, update = (_cost(codec, is_large=is_large) for codec in (manifest.codec_up, manifest.codec_down))
        nanoseconds = own * (learners * delta.delta + update.outer_step) + (1 - own) * update.apply
        merging = recipe.parameters * nanoseconds / 1e9 / sweep_s
        threads = max(1, min(SERVER_CORES, fragments // 2, own_fragments)) if is_large else 1
        event_loop = (RECEIVE_S_PER_GB * ingress + SEND_S_PER_GB * egress) / 8000
        event_loop += CONTRIBUTION_S * learners * fragments / sweep_s
        processor = max(merging / threads, event_loop, (merging + event_loop) / SERVER_CORES)
        return ServerLoad(ingress_mbit=ingress, egress_mbit=egress, processor=processor)

    def bottleneck(self) -> tuple[Resource, float]:
        """Return the busiest server's most used resource, and the share of it that is used."""
        load = self.load()
        shares: dict[Resource, float] = {
            "ingress": load.ingress_mbit / self.link_mbit,
            "egress": load.egress_mbit / self.link_mbit,
            "processor": load.processor,
        }
        return max(shares.items(), key=lambda item: item[1])

    def busy_seconds(self) -> float:
        """Return for how long a sweep keeps that resource busy."""
        return self.bottleneck()[1] * self.sweep_seconds

    def fits(self) -> bool:
        return round(self.bottleneck()[1], 6) <= LOAD_MAX

    @property
    def is_brief(self) -> bool:
        """Whether a fine-tune would be over before a standby could help, even if the founder alone slows it down."""
        seconds = self.recipe.guess_seconds(self.recipe.learners, self.step_seconds)
        slowdown = max(1.0, replace(self, servers=1).bottleneck()[1] / LOAD_MAX)
        return self.recipe.is_fine_tune and seconds * slowdown < ALONE_SECONDS_MAX

    def with_learners(self, learners: int) -> ServerPlan:
        return replace(self, recipe=replace(self.recipe, learners=learners))

    def most_learners(self) -> int:
        """Return how many learners these servers and settings carry, up to MEASURED_LEARNERS_MAX."""
        counts = range(1, MEASURED_LEARNERS_MAX + 1)
        return bisect_left(counts, True, key=lambda count: not self.with_learners(count).fits())

    def merge_seconds(self) -> float:
        """Return for how long a sweep keeps the busiest server's processor busy."""
        return replace(self, link_mbit=math.inf).busy_seconds()

    def joining_seconds(self) -> float:
        """Return the least time in which the servers can send the model to every learner."""
        size = join_bytes(self.recipe, is_at_start=True)
        return 8 * size * self.recipe.learners / (self.servers * self.link_mbit * 1e6)


def join_bytes(recipe: Recipe, *, is_at_start: bool) -> int:
    """Return what a new learner downloads from the servers. Weights that are still random are rebuilt from a seed."""
    is_rebuilt = is_at_start and (recipe.manifest.model.lora is not None or not recipe.is_fine_tune)
    size = 0 if is_rebuilt else 4 * recipe.parameters
    if recipe.base_bytes and not is_public(recipe.manifest.model):
        size += recipe.base_bytes
    return size


def fit_uplink(recipe: Recipe, mbit: float, step_seconds: float) -> Recipe:
    """Return the codecs and the interval with the lowest expected loss that an uplink carries.

    The interval is bounded, so the result may still need more. Learners then lower their own density.
    """

    def busy_s(each: Recipe) -> float:
        manifest = each.manifest
        return each.mbit(manifest.codec_up, step_seconds) / mbit * manifest.sync.interval_steps * step_seconds

    return _best_carried([recipe, recipe.with_sparse_codecs()], busy_s, step_seconds, UPLINK_INTERVAL_MAX)


def fit_fragments(recipe: Recipe, uplink_mbit: float, step_seconds: float) -> Recipe:
    """Choose the fragments for the shortest sweep that a plan can have on this uplink."""
    bits = recipe.parameters * typical_bits(PLANNED_CODEC.name, PLANNED_CODEC.density)
    return recipe.with_more_fragments(max(INTERVAL_MIN * step_seconds, bits / (1e6 * uplink_mbit) / LOAD_MAX))


def fit_servers(start: ServerPlan) -> ServerPlan:
    """Return the plan with the fewest servers, and the settings with the lowest expected loss that fit them.

    If nothing fits, the plan has the most servers and the settings that load them least. The quality study does not
    cover the sparse codec with LoRA or Muon, so those get more servers instead.
    """
    manifest = start.recipe.manifest
    may_thin = manifest.model.lora is None and manifest.inner.optimizer != "muon"
    recipes = [start.recipe, start.recipe.with_sparse_codecs()] if may_thin else [start.recipe]
    affordable = 0 if start.recipe.is_fine_tune else start.recipe.steps_per_learner // MERGES_MANY
    limit = max(STUDIED_INTERVAL_MAX, min(UPLINK_INTERVAL_MAX, affordable))

    def fitted(plan: ServerPlan) -> ServerPlan:
        def busy_s(recipe: Recipe) -> float:
            return replace(plan, recipe=recipe).busy_seconds()

        return replace(plan, recipe=_best_carried(recipes, busy_s, plan.step_seconds, limit))

    plans = [fitted(replace(start, servers=count)) for count in range(1, start.servers_max + 1)]
    return _without_costly_fallbacks(next((plan for plan in plans if plan.fits()), plans[-1]))


def _best_carried(recipes: list[Recipe], busy_s: Callable[[Recipe], float], step_seconds: float, limit: int) -> Recipe:
    """Give each recipe the interval that the syncer would, and return the one with the lowest cost.

    If all need a longer interval than `limit` allows, return the one that comes nearest.
    """
    longest = recipes[0].longest_interval(limit)

    def needed(recipe: Recipe) -> int:
        return max(recipe.manifest.sync.interval_steps, shortest_interval(busy_s(recipe), step_seconds))

    def cost(recipe: Recipe) -> float:
        is_sparse = recipe.manifest.codec_up.name == "sparse"
        thin_cost = THIN_COST if recipe.is_fine_tune else THIN_COST_FROM_SCRATCH
        return needed(recipe) * (thin_cost if is_sparse else 1)

    carried = [each for each in recipes if needed(each) <= longest]
    best = min(carried, key=cost) if carried else min(recipes, key=needed)
    return best.with_interval(min(longest, needed(best)))


def _without_costly_fallbacks(plan: ServerPlan) -> ServerPlan:
    """Remove each fallback codec that would overload the servers if all learners chose it.

    At a high density, the sparse codec sends less than int4 but takes longer to merge.
    """
    manifest, limit = plan.recipe.manifest, max(LOAD_MAX, plan.bottleneck()[1])

    def changed(codec: CodecSpec, choices: tuple[CodecSpec, ...] = ()) -> ServerPlan:
        changes = replace(manifest, codec_up=codec, codec_up_choices=choices)
        return replace(plan, recipe=replace(plan.recipe, manifest=changes))

    kept = tuple(codec for codec in manifest.codec_up_choices if changed(codec).bottleneck()[1] <= limit)
    return changed(manifest.codec_up, kept)


def _cost(codec: CodecSpec, *, is_large: bool) -> MergeCost:
    if codec.name == "sparse":
        return replace(MERGE_COSTS["sparse"], delta=MERGE_COSTS["sparse"].delta * codec.density)
    return MERGE_COSTS["int4" if is_large else "int4, small fragments"]
