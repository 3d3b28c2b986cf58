"""Decoupled DiLoCo (arXiv 2604.21428) in plain torch, with the rules that geo-diloco trains by.

    python examples/reference.py    # four learners of unequal speed train a tiny language model

Each *learner* trains its own copy of a model. The *syncer* holds the global weights, *theta*. The model is cut into
*fragments*, which take turns to be merged, each in a *round* of its own. Learners keep training during a round.

    learner_loop, one for each learner                      syncer_loop

    take a training step           ----- Progress ---->     count the steps, which serve as the clock
                                   <---- Request ------     a fragment is due: open a round
    delta = weights - anchor       --- Contribution -->     wait for a quorum, then for a grace window
    take more steps                                         average the deltas, weighted by tokens
    ...                                                     take an outer step on theta
    weights = theta + carry        <----- Update ------     publish the fragment's new version
    anchor = theta

The *anchor* is the version of theta that a learner last adopted. The *carry* is its work that theta does not hold yet.

Here the peers are threads, which never fail or lie. The package adds the following, in these places of geo_diloco/:

    numerics/codecs/       compression of the deltas and the updates
    runtime/               the network, on which peers find each other and exchange signed messages
    protocol/election/     the election of another syncer when this one is lost
    protocol/syncer/       learners that come and go, limits on their claims, and predictions of who will deliver
    protocol/screening/    defences against harmful deltas
    planning/              the choice of the interval, the batch sizes and the learning rates

docs/design/numerics.md gives the reasons for the rules. tests/sim/test_reference.py checks that the package, in
lockstep and without compression, reaches the same weights as this file.
"""

from __future__ import annotations

import copy
import inspect
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from queue import Queue
from statistics import fmean, median_high
from threading import Thread

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, normalize
from torch.nn.utils import parameters_to_vector, vector_to_parameters


@dataclass(frozen=True)
class Settings:
    num_fragments: int = 3  # P in the paper; at most the interval
    interval: int = 24  # H: the steps from one round of a fragment to its next
    num_rounds: int = 24  # the length of the run
    quorum: int = 2  # K: the fresh contributions that a round needs
    grace: float = 0.5  # gamma: the share of its spare time that a round may wait for more
    inner_lr: float = 3e-3
    outer_lr: float = 0.7  # eta
    outer_momentum: float = 0.5  # mu
    carry_cap: float = 2.0  # the longest carry, as a multiple of the merged deltas' mean length
    lockstep: bool = False  # makes a run repeatable, if the quorum is all learners; see `lockstep_orders`
    overlap: int = 2  # tau: in lockstep, the steps from sending a delta to adopting its update; from 1 to H - 1


# ---- Messages. Weights and deltas are flat vectors, and nobody changes one in place.


@dataclass(frozen=True)
class Progress:
    learner: str
    steps: int
    batch_tokens: int


@dataclass(frozen=True)
class Request:
    fragment: int


@dataclass(frozen=True)
class Contribution:
    learner: str
    fragment: int
    version: int  # that of the anchor: the contribution is *fresh* while this is the newest version, and then *late*
    delta: Tensor


@dataclass(frozen=True)
class Update:
    fragment: int
    version: int
    theta: Tensor
    merged: dict[str, Contribution]  # by learner
    mean_norm: float  # of the merged deltas


# ---- Fragments


def split_into_fragments(model: nn.Module, num_fragments: int) -> list[list[nn.Parameter]]:
    """Give each tensor, largest first, to the fragment that is smallest so far."""
    fragments = [[] for _ in range(num_fragments)]
    for _, tensor in sorted(model.named_parameters(), key=lambda named: (-named[1].numel(), named[0])):
        smallest = min(fragments, key=lambda fragment: sum(each.numel() for each in fragment))
        smallest.append(tensor)
    return fragments


def first_due(fragment: int, settings: Settings) -> int:
    """Return the step of a fragment's first round. Spacing the fragments evenly spreads the traffic."""
    offset = fragment * settings.interval // settings.num_fragments
    return offset or settings.interval


def read(fragment: list[nn.Parameter]) -> Tensor:
    return parameters_to_vector(fragment).detach()


def write(fragment: list[nn.Parameter], vector: Tensor) -> None:
    vector_to_parameters(vector.clone(), fragment)


# ---- The learner


def learner_loop(
    name: str, model: nn.Module, batches: Iterable[Tensor], inbox: Queue, syncer: Queue, settings: Settings
) -> None:
    """Train, and between two steps answer the syncer's requests and adopt its updates. None in the inbox ends it."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=settings.inner_lr, weight_decay=0.0)
    fragments = split_into_fragments(model, settings.num_fragments)
    anchors = [read(fragment) for fragment in fragments]
    versions = [0] * len(fragments)
    under_way: dict[int, Tensor] = {}  # by fragment, the delta that was sent and is not merged yet

    for step, batch in enumerate(batches, start=1):
        model(batch).backward()
        optimizer.step()
        optimizer.zero_grad()
        syncer.put(Progress(name, step, batch.numel()))

        for order in lockstep_orders(inbox, step, settings) if settings.lockstep else waiting_orders(inbox):
            if order is None:
                return
            p = order.fragment
            delta = read(fragments[p]) - anchors[p]

            if isinstance(order, Request):
                if p not in under_way:  # a second delta would hold the same steps again
                    under_way[p] = delta
                    syncer.put(Contribution(name, p, versions[p], delta))
                continue

            # The paper overwrites the fragment with theta. We keep the work that theta lacks: the steps since the delta
            # was sent, or all of them if it missed the round. The cap stops a rarely merged learner from drifting away.
            carry = delta - under_way.pop(p) if name in order.merged else delta
            length = float(carry.norm())
            length_max = settings.carry_cap * order.mean_norm
            kept = length_max / length if length > length_max else 1.0
            write(fragments[p], order.theta + kept * carry)
            anchors[p] = order.theta
            versions[p] = order.version
            if p in under_way:  # it is part of the carry, so only this much of it is left to subtract later
                under_way[p] = kept * under_way[p]


def waiting_orders(inbox: Queue) -> Iterator[Request | Update | None]:
    """Yield what has arrived, and never wait for more. This is what decouples the learners."""
    while not inbox.empty():
        yield inbox.get()


def lockstep_orders(inbox: Queue, step: int, settings: Settings) -> Iterator[Request | Update | None]:
    """Send each delta at a fixed step, and wait for its update `overlap` steps later, so that timing has no effect."""
    due_steps = [range(first_due(p, settings), step + 1, settings.interval) for p in range(settings.num_fragments)]
    if any(step - settings.overlap in steps for steps in due_steps):
        order = inbox.get()
        while isinstance(order, Request):
            order = inbox.get()
        yield order
    yield from (Request(p) for p, steps in enumerate(due_steps) if step in steps)


# ---- The syncer


def syncer_loop(model: nn.Module, inbox: Queue, publish: Callable, settings: Settings) -> None:
    """Open and close the rounds. `model` holds theta, and `publish(message)` reaches every learner."""
    fragments = split_into_fragments(model, settings.num_fragments)
    embeddings = {module.weight for module in model.modules() if isinstance(module, nn.Embedding)}
    momenta = [torch.zeros_like(read(fragment)) for fragment in fragments]
    versions = [0] * len(fragments)
    due_at = [first_due(p, settings) for p in range(len(fragments))]
    held: list[dict[str, Contribution]] = [{} for _ in fragments]  # late work waits here for the next round
    is_open = [False] * len(fragments)
    quorum_at: dict[int, int] = {}  # by fragment, when its open round reached the quorum
    progress: dict[str, Progress] = {}

    while sum(versions) < settings.num_rounds:
        message = inbox.get(timeout=60)  # so that the run ends if the learners have crashed
        if isinstance(message, Progress):
            progress[message.learner] = message
        else:
            held[message.fragment][message.learner] = message
        now = median_high(each.steps for each in progress.values())  # a slow minority cannot hold this clock back

        for p, fragment in enumerate(fragments):
            if not is_open[p] and now >= due_at[p]:
                is_open[p] = True
                due_at[p] = now + settings.interval
                publish(Request(p))

            # Late work is merged but does not count, or it would close the round before any fresh work arrived.
            num_fresh = sum(each.version == versions[p] for each in held[p].values())
            if is_open[p] and num_fresh >= settings.quorum:
                quorum_at.setdefault(p, now)
            num_missing = len(progress) - len(held[p])
            if not may_close(now, quorum_at.get(p), due_at[p], num_missing, settings):
                continue

            merged = dict(sorted(held[p].items()))
            deltas = torch.stack([each.delta for each in merged.values()])
            weights = {name: token_weight(each, now, settings) for name, each in progress.items()}
            present = torch.tensor([weights[name] for name in merged])
            # The absent learners' work will come later, so a round takes only its participants' portion of a full step.
            portion = present.sum() / sum(weights.values())
            gradient = -portion * average(deltas, present / present.sum(), fragment, embeddings)

            # The outer step is SGD with Nesterov momentum.
            momenta[p] = settings.outer_momentum * momenta[p] + gradient
            theta = read(fragment) - settings.outer_lr * (gradient + settings.outer_momentum * momenta[p])
            write(fragment, theta)

            versions[p] += 1
            held[p] = {}
            is_open[p] = False
            del quorum_at[p]
            publish(Update(p, versions[p], theta, merged, mean_norm=fmean(deltas.norm(dim=1).tolist())))


def may_close(now: int, quorum_at: int | None, due_again_at: int, num_missing: int, settings: Settings) -> bool:
    """Wait for the quorum. Then give the missing learners a grace window, which ends before the next round is due."""
    if quorum_at is None:
        return False
    spare_steps = max(0, due_again_at - quorum_at)
    is_grace_over = now >= quorum_at + int(settings.grace * spare_steps)
    return num_missing == 0 or is_grace_over


def token_weight(progress: Progress, now: int, settings: Settings) -> float:
    """Weigh a learner by its work in one interval: the tokens for quantity, times the tokens per step for quality."""
    speed = 1.0 if settings.lockstep else progress.steps / now
    steps = speed * settings.interval
    tokens = steps * progress.batch_tokens
    return tokens * (tokens / steps)


def average(deltas: Tensor, shares: Tensor, fragment: list[nn.Parameter], embeddings: set[nn.Parameter]) -> Tensor:
    """Average the rows of `deltas`, tensor by tensor. The `shares` add up to 1.

    Deltas point in different directions, so their plain mean shrinks as learners are added. Radial-directional
    averaging avoids that by averaging the lengths and the directions separately. Embeddings take the plain mean.
    """
    parts = []
    for tensor, rows in zip(fragment, deltas.split([each.numel() for each in fragment], dim=1), strict=True):
        if tensor in embeddings:
            parts.append(shares @ rows)
        else:
            length = shares @ rows.norm(dim=1)
            direction = normalize(shares @ normalize(rows, dim=1), dim=0)
            parts.append(length * direction)
    return torch.cat(parts)


# ---- A run


def train(
    model: nn.Module, data: dict[str, Iterable[Tensor]], settings: Settings, watch: Callable[[Update], None]
) -> None:
    """Train `model` with one learner for each stream of batches. `model(batch)` must return the loss."""
    to_syncer = Queue()
    inboxes = {name: Queue() for name in data}
    learners = [
        Thread(target=learner_loop, args=(name, copy.deepcopy(model), data[name], inboxes[name], to_syncer, settings))
        for name in data
    ]

    def publish(message: Request | Update | None) -> None:
        for inbox in inboxes.values():
            inbox.put(message)
        if isinstance(message, Update):
            watch(message)

    for learner in learners:
        learner.start()
    try:
        syncer_loop(model, to_syncer, publish, settings)
    finally:
        publish(None)
        for learner in learners:
            learner.join()


# ---- The demonstration

CONTEXT = 4
TEXT = torch.tensor(list(inspect.getsource(inspect).encode()))  # any text will do, and Python brings this one
TRAINING, HELD_OUT = TEXT.unfold(0, CONTEXT + 1, 1).tensor_split([-4000])


class NextByte(nn.Module):
    """Predicts the last byte of each row from the bytes before it."""

    def __init__(self, width: int = 64) -> None:
        super().__init__()
        self.embed = nn.Embedding(256, width)
        self.layers = nn.Sequential(nn.Flatten(), nn.Linear(CONTEXT * width, width), nn.GELU(), nn.Linear(width, 256))

    def forward(self, batch: Tensor) -> Tensor:
        return cross_entropy(self.layers(self.embed(batch[:, :-1])), batch[:, -1])


def random_batches(seed: int, num_rows: int, step_s: float = 0.0) -> Iterator[Tensor]:
    """Yield batches for ever. The pause stands for the time that a machine needs for a step."""
    generator = torch.Generator().manual_seed(seed)
    while True:
        time.sleep(step_s)
        yield TRAINING[torch.randint(len(TRAINING), (num_rows,), generator=generator)]


def main() -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = NextByte()
    data = {
        "large": random_batches(seed=1, num_rows=96, step_s=0.020),
        "medium": random_batches(seed=2, num_rows=64, step_s=0.020),
        "small": random_batches(seed=3, num_rows=48, step_s=0.030),
        "slow": random_batches(seed=4, num_rows=64, step_s=0.700),
    }
    began = time.monotonic()

    def show(update: Update) -> None:
        late = [name for name, each in update.merged.items() if each.version < update.version - 1]
        absent = [name for name in data if name not in update.merged]
        print(
            f"{time.monotonic() - began:4.1f} s  fragment {update.fragment}  version {update.version}  "
            f"held-out loss {model(HELD_OUT).item():.3f}  merged {len(update.merged)} of {len(data)}",
            *(f" {name} missed the round" for name in absent),
            *(f" {name} is merged late" for name in late),
        )

    train(model, data, Settings(), show)


if __name__ == "__main__":
    main()
