"""`examples/reference.py` is the algorithm of the package.

A run in lockstep compares all of both. It has no absent learners, late work or grace windows, so the example's rules
for those are compared with the package's functions one by one.
"""

import ast
import random
import re
import sys
from collections import Counter
from dataclasses import replace
from functools import cache
from queue import Queue
from threading import Event

import pytest
import torch

from geo_diloco.learner.replica import Replica
from geo_diloco.manifest import StopSpec, SyncSpec
from geo_diloco.numerics.fragments import gather, layout_from_module, scatter_
from geo_diloco.protocol.chain.plausibility import Pace
from geo_diloco.protocol.messages import Commit
from geo_diloco.protocol.syncer.quorum import QuorumInputs, decide
from geo_diloco.protocol.syncer.weights import SyncInterval, portion
from geo_diloco.sim.train.fleet import TrainingFleet
from geo_diloco.sim.train.run import Simulation
from tests.support.reference_algorithm import (
    PATH,
    ROUNDING,
    ROWS,
    SWEEPS,
    batches,
    distance,
    initial_model,
    load,
    lockstep_settings,
    manifest_of,
    reference,
    trained_by,
)
from tests.support.simulated_training import fleet
from tests.support.waiting import LIMIT_S

MISTAKES = {
    "equal weights": ("return tokens * (tokens / steps)", "return 1.0"),
    "weights without quality": ("return tokens * (tokens / steps)", "return tokens"),
    "forgotten momentum": ("settings.outer_momentum * momenta[p] + gradient", "gradient"),
    "momentum without Nesterov": ("(gradient + settings.outer_momentum * momenta[p])", "momenta[p]"),
    "fragments a step later": ("return offset or settings.interval", "return offset + 1"),
    "other fragments": ("-named[1].numel()", "named[1].numel()"),
    "no carry": ("order.theta + kept * carry", "order.theta"),
    "no cap on the carry": ("order.theta + kept * carry", "order.theta + carry"),
    "plain mean": ("if tensor in embeddings:", "if True:"),
    "embeddings like other tensors": ("if tensor in embeddings:", "if False:"),
}


@cache
def trained_by_the_package(settings):
    manifest = manifest_of(settings)
    num_steps = SWEEPS * settings.interval + 1  # a round that is due at the very last step would not be merged
    budget = StopSpec(tokens=num_steps * len(ROWS) * manifest.rules().tokens_per_step)
    machines = zip(fleet(70, 100, 130).machines, ROWS, strict=True)
    unequal = TrainingFleet(machines=tuple(replace(machine, batch_size=rows) for machine, rows in machines))
    simulation = Simulation(replace(manifest, stop=budget), unequal, seed=3, num_points=1)
    chain = simulation.run().syncer.chain
    assert sum(isinstance(stored.entry, Commit) for stored in chain) == settings.num_rounds
    model = initial_model()
    layout = simulation.world.layout
    for fragment, theta in enumerate(simulation.theta()):
        scatter_(theta, layout.tensors_of(model), layout, fragment)
    return model


@pytest.mark.parametrize("changes", [{}, {"num_fragments": 4, "interval": 9, "overlap": 1}], ids=["default", "other"])
def test_the_package_in_lockstep_reaches_the_weights_of_the_example(changes):
    settings = lockstep_settings(**changes)
    assert distance(trained_by(reference, settings), trained_by_the_package(settings)) < ROUNDING


@pytest.mark.parametrize("mistake", MISTAKES)
def test_the_comparison_notices_a_mistake_in_the_example(mistake):
    settings = lockstep_settings()
    mistaken = trained_by(load(*MISTAKES[mistake]), settings)
    assert distance(mistaken, trained_by_the_package(settings)) > 100 * ROUNDING


def test_a_round_closes_when_the_package_would_close_it():
    """This is the default window, without overlap, when every missing learner is expected. A step takes 1 ms."""
    draw = random.Random(0)
    reasons = Counter()
    for _ in range(2000):
        settings = reference.Settings(quorum=draw.randint(1, 3), grace=draw.choice([0.25, 0.5, 1.0]))
        fresh = draw.randint(0, 4)
        has_quorum = fresh >= settings.quorum
        missing = draw.randint(0 if has_quorum else 1, 2)
        late = draw.randint(0, 2)
        now = draw.randint(0, 30)
        quorum_at = draw.randint(0, now) if has_quorum else None
        inputs = QuorumInputs(
            now=now,
            opened_at=0,
            quorum_at=quorum_at,
            fresh=fresh,
            late=late,
            live=fresh + late + missing,
            missing=missing,
            given_up=0,
            expected_missing=missing,
            slack_ms=0,
            cap_ms=1,
            due_again_at=settings.interval,
            was_due=False,
        )
        decision = decide(inputs, SyncSpec(overlap_steps=0, quorum=settings.quorum, grace_gamma=settings.grace))
        assert reference.may_close(now, quorum_at, settings.interval, missing, settings) == decision.close, inputs
        reasons[has_quorum, missing > 0, decision.close] += 1
    assert len(reasons) == 4, "no quorum, all delivered, within the window, and after it"
    assert min(reasons.values()) > 100


def test_the_syncer_scales_a_round_by_its_portion_and_merges_late_work_with_the_next():
    settings = reference.Settings(num_fragments=1, interval=4, num_rounds=2, quorum=1, outer_lr=1.0, outer_momentum=0.0)
    model = initial_model()
    start = reference.read(reference.split_into_fragments(model, 1)[0])
    delta = torch.full_like(start, 0.5)
    messages = [
        reference.Progress("fast", 4, batch_tokens=10),
        reference.Progress("slow", 3, batch_tokens=20),
        reference.Contribution("fast", 0, 0, delta),
        reference.Progress("fast", 6, batch_tokens=10),  # ends the grace window
        reference.Contribution("slow", 0, 0, delta),
        reference.Progress("fast", 8, batch_tokens=10),
        reference.Progress("fast", 11, batch_tokens=10),  # would end it, if the late work were a quorum
        reference.Contribution("fast", 0, 1, delta),
    ]
    inbox = Queue()
    for message in messages:
        inbox.put(message)
    published = []
    reference.syncer_loop(model, inbox, published.append, settings)

    first, second = (each for each in published if isinstance(each, reference.Update))
    interval = SyncInterval(steps=4, median_us=1000, tokens_per_step=10)
    fast = interval.weight(Pace(step=6, tokens=60, step_time_us=1000))
    slow = interval.weight(Pace(step=3, tokens=60, step_time_us=2000))
    assert list(first.merged) == ["fast"]
    torch.testing.assert_close(first.theta, start + portion([fast], [slow]) * delta)
    assert list(second.merged) == ["fast", "slow"]
    torch.testing.assert_close(second.theta, first.theta + delta)


def test_a_learner_whose_delta_is_merged_late_keeps_what_the_packages_replica_keeps():
    """Both get the same changes to their weights in place of training, which a learning rate of 0 turns off."""
    settings = reference.Settings(num_fragments=1, inner_lr=0.0)
    model = initial_model()
    twin = initial_model()
    layout = layout_from_module(twin, num_fragments=1)
    replica = Replica(twin, layout)
    replica.reset(0, gather(layout.tensors_of(twin), layout, 0))
    inbox = Queue()
    to_syncer = Queue()

    def move(*models):
        for tensors in zip(*(each.parameters() for each in models), strict=True):
            change = 0.01 * torch.randn_like(tensors[0])
            for tensor in tensors:
                tensor.data += change

    def publish(version, merged, d_hat, mean_norm):
        theta = initial_model()
        move(theta)
        vector = reference.read(reference.split_into_fragments(theta, 1)[0])
        inbox.put(reference.Update(0, version, vector + version, merged, mean_norm))
        vector = gather(layout.tensors_of(theta), layout, 0)
        return replica.adopt(0, vector + version, d_hat, kappa=1.0, rbar=mean_norm)

    def steps():
        batch = next(batches(1))
        move(model, twin)
        inbox.put(reference.Request(0))
        sent = replica.sample(0)
        yield batch
        move(model, twin)
        assert 0 < publish(1, {}, None, mean_norm=0.2) < 1_000_000, "the cap must cut the carry"
        inbox.put(reference.Request(0))
        yield batch
        move(model, twin)
        publish(2, {"slow": None}, sent, mean_norm=10.0)
        yield batch

    reference.learner_loop("slow", model, steps(), inbox, to_syncer, settings)
    torch.testing.assert_close(model.state_dict(), twin.state_dict())
    assert sum(isinstance(each, reference.Contribution) for each in to_syncer.queue) == 1


def test_a_learner_that_is_stuck_holds_up_nobody():
    settings = reference.Settings(interval=6, num_rounds=6)
    updates = []
    is_stuck = Event()
    is_over = Event()

    def stuck():
        yield next(batches(8))
        is_stuck.set()
        assert is_over.wait(LIMIT_S)

    def healthy(rows):
        assert is_stuck.wait(LIMIT_S)
        yield from batches(rows)

    def watch(update):
        updates.append(update)
        if len(updates) == settings.num_rounds:
            is_over.set()

    reference.train(initial_model(), {"a": healthy(16), "b": healthy(24), "stuck": stuck()}, settings, watch)
    assert len(updates) >= settings.num_rounds
    assert all(list(update.merged) == ["a", "b"] for update in updates)


def test_the_example_needs_only_torch_and_names_files_that_exist(repository):
    tree = ast.parse(PATH.read_text("utf-8"))
    modules = [node.module for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)]
    modules += [each.name for node in ast.walk(tree) if isinstance(node, ast.Import) for each in node.names]
    assert {name.partition(".")[0] for name in modules} - sys.stdlib_module_names == {"torch"}
    paths = re.findall(r"\b\w+/(?:[\w/]*/|[\w/]+\.\w+)?(?= )", ast.get_docstring(tree))
    assert len(paths) > 6
    missing = [path for path in paths if not (repository / path).exists()]
    assert [path for path in missing if not (repository / "geo_diloco" / path).exists()] == []
