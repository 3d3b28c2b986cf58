"""Define the study's parts. A part is a question with a list of cells: an arm, a fleet and a token budget.

Every arm is valid for `geo-diloco simulate train --arm`. The model and data are the demo's: 0.2M parameters, trained on
the source of Python's standard library. Held-out loss uses 256 sequences instead of the demo's 64, because arms differ
by less than the noise of 64.

The budget is 5 hours on two cores, or 0.7 billion tokens at the 20,000 tokens per second that one idle core of the
study's machine trains, evaluation included. Parts are in order of importance, and `run --list` shows their cost.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from benchmarks.study.settings import joined
from geo_diloco.training.planning.presets import ModelName

SEQUENCES = 256
"""Number of held-out sequences, of 128 bytes each."""
MILLION = 1_000_000
TOKENS_PER_SECOND: dict[ModelName, int] = {"dense": 20_000, "dense-1M": 6_000, "moe": 12_000, "vit": 40_000}
"""Speed of one core. The first is measured, and the others are guesses."""


@dataclass(frozen=True, kw_only=True)
class Fleet:
    """The learners of a cell. An inner step takes 160 ms at speed 1, and links carry 100 Mbit/s."""

    learners: int = 4
    speeds: tuple[float, ...] = (1.0,)
    """One speed for all learners, or one for each."""
    batch_sizes: tuple[int, ...] = ()
    """Each learner's batch size. If empty, all use the manifest's 8."""
    away: Literal["", "freeze", "crash"] = ""
    """Each learner is away 20 % of the time, for ten rounds on average, and how it goes away (`churn.py`)."""
    delay_ms: int = 20
    """One-way delay between any two peers."""


@dataclass(frozen=True, kw_only=True)
class Cell:
    """One arm of one part."""

    arm: str
    tokens: int
    fleet: Fleet = Fleet()
    model: ModelName = "dense"
    common: str = ""
    """Settings that all arms of its table have."""
    pretrained: str = ""
    """A hub model to continue training, in place of `model`."""

    @property
    def tokens_per_second(self) -> int:
        """Estimate the speed of one core."""
        return 400 if self.pretrained else TOKENS_PER_SECOND[self.model]

    @property
    def whole_arm(self) -> str:
        """The arm with the common settings, as passed to `--arm`."""
        return joined(self.arm, self.common)

    @property
    def decisive(self) -> Fleet:
        """The fleet settings that affect this arm. For a synchronous baseline, only the number of learners does."""
        return self.fleet if self.arm.startswith("decoupled") else Fleet(learners=self.fleet.learners)


@dataclass(frozen=True, kw_only=True)
class Part:
    """One question."""

    question: str
    cells: tuple[Cell, ...] = ()
    after: str = ""
    """The part whose results determine this part's cells (`second.py`)."""
    seeds: tuple[int, ...] = (0, 1, 2)
    against: tuple[str, ...] = ("decoupled",)
    """Arms that the others are compared with, seed by seed, in the same fleet with the same tokens."""


EQUAL = Fleet()
MIXED = Fleet(speeds=(1.0, 0.8, 0.5, 0.2))
ONE_SLOW = Fleet(speeds=(1.0, 1.0, 1.0, 0.2))
UNEQUAL_BATCHES = Fleet(batch_sizes=(8, 8, 4, 2))
THREE_WAYS = ("decoupled", "diloco", "data-parallel")
FALLS = ("final_share=0.1", "final_share=0.5", "schedule=constant")
"""How far the learning rate falls."""
FURTHEST_AND_NOT = (FALLS[0], FALLS[2])


def cells(tokens: float, fleet: Fleet, *arms: str, model: ModelName = "dense", common: str = "") -> tuple[Cell, ...]:
    """The same fleet and tokens (in millions) for all of them."""
    return tuple(Cell(arm=arm, tokens=round(tokens * MILLION), fleet=fleet, model=model, common=common) for arm in arms)


def to_a_tenth(tokens: float, fleet: Fleet, *arms: str) -> tuple[Cell, ...]:
    """Return `cells` whose learning rate decays to a tenth."""
    return cells(tokens, fleet, *arms, common=FALLS[0])


def by_fall(*arms: str, falls: tuple[str, ...] = FALLS) -> tuple[str, ...]:
    return tuple(f"{arm}:{fall}" for arm in arms for fall in falls)


def _coarse() -> tuple[Cell, ...]:
    """Outer learning rate x momentum x H with all else as it is; then kappa, and a limit on momentum."""
    grid = [
        f"decoupled:H={h},eta={eta},mu={mu}" for h in (24, 8, 64) for eta in (0.4, 0.7, 1.0) for mu in (0, 0.5, 0.9)
    ]
    kappa = [f"decoupled:H={h},eta=0.7,mu=0.5,kappa={kappa}" for h in (24, 8, 64) for kappa in (0, 0.5)]
    limited = [f"decoupled:H={h},eta=0.7,mu=0.9,gain_max=2" for h in (24, 8, 64)]
    return to_a_tenth(1, EQUAL, *grid, *kappa, *limited)


def _merges() -> tuple[Cell, ...]:
    """Half a million tokens for each learner, a quarter where there are sixteen."""
    found: list[Cell] = []
    for learners, tokens in ((2, 1), (4, 2), (8, 4), (16, 4)):
        found += to_a_tenth(tokens, Fleet(learners=learners), "decoupled", "decoupled:merge=mean")
    return (*found, *to_a_tenth(2, EQUAL, "decoupled:merge=rda-fragment", "decoupled:merge_embeddings=rda"))


def _delays() -> tuple[Cell, ...]:
    """Vary a fragment's time in flight (about five one-way delays) from zero to half of H = 24 steps.

    The manifest's tau has no effect here: outside lockstep, an update is adopted when it arrives.
    """
    found = [cell for delay_ms in (1, 20, 150) for cell in to_a_tenth(2, Fleet(delay_ms=delay_ms), "decoupled")]
    arms = ("decoupled", "decoupled:kappa=0", "decoupled:cap=1")
    return (*found, *to_a_tenth(2, Fleet(delay_ms=350), *arms))


def _codecs() -> tuple[Cell, ...]:
    """The default has int4 both ways."""
    legs = (("none", "none"), ("int4", "none"), ("none", "int4"))
    return to_a_tenth(2, EQUAL, "decoupled", *(f"decoupled:codec_up={up},codec_down={down}" for up, down in legs))


def sparse(eta: float, up: float, down: float) -> str:
    """Return an arm that sends one in `up` values and receives one in `down`. With `down=0` it receives int4."""
    arm = f"decoupled:eta={eta},codec_up=sparse,density_up={1 / up}"
    return f"{arm},codec_down=sparse,density_down={1 / down}" if down else arm


SPARSE = sparse(0.55, 12, 5)
DENSER = sparse(0.5, 4, 3.2)
"""A third of int4's bytes."""
EIGHT = Fleet(learners=8)
MUON = "optimizer=muon,lr=6e-3"
CONTINUING = "H=8,lr=3e-5,batch_size=1,warmup_steps=5,links=100"

PARTS: dict[str, Part] = {
    "a1": Part(
        question="eta, mu, H and kappa: where is it good at all?",
        cells=_coarse(),
        seeds=(0,),
        against=("decoupled:H=24,eta=0.7,mu=0.5",),
    ),
    "parity": Part(
        question="Does it learn as well as synchronous DiLoCo and data-parallel training?",
        cells=(
            *cells(4, EQUAL, "decoupled", "diloco", "data-parallel:final_share=0.1"),
            *cells(4, Fleet(learners=2), "decoupled", "data-parallel:final_share=0.1"),
            *cells(4, Fleet(learners=8), "decoupled", "data-parallel:schedule=constant"),
        ),
        against=("diloco", "data-parallel:final_share=0.1", "data-parallel:schedule=constant"),
    ),
    "others": Part(
        question="How good are the others with an outer step, or a learning rate, of their own?",
        cells=(
            *to_a_tenth(
                4,
                EQUAL,
                *THREE_WAYS,
                *(f"diloco:eta={eta},mu={mu}" for eta, mu in ((1, 0), (0.7, 0.5), (1, 0.5), (0.7, 0.9))),
                *(f"{arm}:lr={rate}" for arm in ("data-parallel", "decoupled") for rate in ("1e-3", "4e-3")),
                *(f"{arm}:beta2=0.99" for arm in ("data-parallel", "decoupled")),
            ),
            *to_a_tenth(
                4,
                Fleet(learners=8),
                *(f"{arm}{settings}" for arm in ("data-parallel", "decoupled") for settings in ("", ":lr=4e-3")),
                "decoupled:merge=mean,eta=1",
            ),
        ),
        seeds=(0,),
        against=("diloco", "data-parallel"),
    ),
    "tokens": Part(
        question="Who loses most against data-parallel training: less so with more tokens?",
        cells=(
            *cells(5.6, EQUAL, "decoupled", "data-parallel", model="moe"),
            *(
                cell
                for tokens in (2, 4, 8, 16)
                for cell in cells(tokens, Fleet(learners=8), *by_fall("decoupled", "data-parallel", falls=FALLS[:2]))
            ),
        ),
        seeds=(0,),
        against=by_fall("data-parallel", falls=FALLS[:2]),
    ),
    "batches": Part(
        question="Eight learners: what if each of them had smaller batches, or larger ones?",
        cells=(
            *to_a_tenth(4, Fleet(learners=8), "data-parallel:batch_size=2", "decoupled:batch_size=2"),
            *to_a_tenth(4, Fleet(learners=8), "decoupled:batch_size=2,H=96"),
            *to_a_tenth(8, Fleet(learners=8), "data-parallel:batch_size=32", "decoupled:batch_size=32"),
        ),
        seeds=(0,),
        against=("data-parallel:batch_size=2", "data-parallel:batch_size=32"),
    ),
    "betas": Part(
        question="Does a longer memory for the size of gradients help, where batches are small?",
        cells=to_a_tenth(4, EQUAL, "decoupled", "decoupled:beta2=0.999", "data-parallel", "data-parallel:beta2=0.999"),
        against=("decoupled", "data-parallel"),
    ),
    "decay": Part(
        question="How far should the learning rate fall?",
        cells=(
            *cells(4, Fleet(learners=8), *by_fall("decoupled"), *by_fall("data-parallel", falls=FURTHEST_AND_NOT)),
            *cells(4, EQUAL, *by_fall("decoupled", "diloco"), *by_fall("data-parallel", falls=FURTHEST_AND_NOT)),
            *cells(4, Fleet(learners=2), *by_fall("decoupled"), *by_fall("data-parallel")[:1]),
        ),
        against=tuple(f"{arm}:{FALLS[0]}" for arm in ("decoupled", "data-parallel")),
    ),
    "eight": Part(
        question="Eight learners: which rules would suit them better?",
        cells=to_a_tenth(
            2,
            Fleet(learners=8),
            "data-parallel",
            "decoupled",
            "decoupled:P=1",
            "diloco:eta=1,mu=0",
            "decoupled:merge=mean,lr=4e-3",
            "decoupled:eta=1,mu=0",
            "decoupled:kappa=0",
            "decoupled:H=8",
            *(f"{arm}:beta2={beta}" for beta in ("0.99", "0.999") for arm in ("decoupled", "data-parallel")),
        ),
        seeds=(0,),
        against=("decoupled", "data-parallel"),
    ),
    "c": Part(
        question="Learners of unequal speed: K = M, K = 1, K = 1 with grace?",
        cells=to_a_tenth(4, MIXED, "decoupled", "decoupled:grace=off", "decoupled:K=4", "diloco", "data-parallel"),
        against=("decoupled", "diloco"),
    ),
    "g": Part(
        question="Learners that are away a fifth of the time, at unequal speeds?",
        cells=(
            *cells(4, Fleet(speeds=MIXED.speeds, away="freeze"), "decoupled"),
            *cells(4, EQUAL, "diloco"),
            *to_a_tenth(4, Fleet(speeds=MIXED.speeds, away="freeze"), "decoupled"),
            *to_a_tenth(4, Fleet(away="freeze"), "decoupled"),
            *to_a_tenth(4, Fleet(away="crash"), "decoupled"),
            *to_a_tenth(4, EQUAL, "diloco"),
        ),
        against=("diloco",),
    ),
    "moe": Part(
        question="Does a mixture of experts learn as well so?",
        cells=(
            *cells(2.8, EQUAL, *THREE_WAYS, model="moe"),
            *cells(2.8, EQUAL, *THREE_WAYS, model="moe", common=FALLS[0]),
        ),
        against=("diloco", "data-parallel"),
    ),
    "vision": Part(
        question="Does a vision transformer learn as well so (accuracy on digits)?",
        cells=(
            *cells(1, EQUAL, *THREE_WAYS, model="vit"),
            *cells(1, EQUAL, *THREE_WAYS, model="vit", common=FALLS[0]),
        ),
        seeds=(0, 1, 2, 3, 4),
        against=("diloco", "data-parallel"),
    ),
    "a2": Part(question="The best six cells of a1 and those next to them: which is the best?", after="a1"),
    "b": Part(question="How are deltas best averaged, and does it matter more with more learners?", cells=_merges()),
    "intervals": Part(
        question="How rarely may fragments be merged?",
        cells=cells(4, EQUAL, "decoupled", *(f"decoupled:H={interval}" for interval in (8, 48, 96))),
    ),
    "d": Part(question="What does encoding cost, up and down?", cells=_codecs()),
    "p": Part(
        question="Does it matter into how many fragments a model is cut?",
        cells=to_a_tenth(2, EQUAL, "decoupled", "decoupled:P=1", "decoupled:P=2", "decoupled:P=8"),
    ),
    "e": Part(
        question="How long may transfers take, and what of the work done meanwhile?",
        cells=_delays(),
    ),
    "h": Part(
        question="One learner is five times slower: is its late work worth taking?",
        cells=to_a_tenth(
            2, ONE_SLOW, "decoupled", "decoupled:S_max=2", "decoupled:S_max=0", "decoupled:late_form=paper"
        ),
    ),
    "f": Part(
        question="Unequal batches: should tokens weigh?",
        cells=to_a_tenth(2, UNEQUAL_BATCHES, "decoupled", "decoupled:token_weights=off"),
    ),
    "i": Part(
        question="Does the learning rate follow the run's progress, or the learner's own steps?",
        cells=tuple(
            cell
            for fall in FALLS[:2]
            for cell in cells(2, MIXED, "decoupled", "decoupled:schedule_by=own", common=fall)
        ),
    ),
    "parity1M": Part(
        question="Is it as good with a million parameters?",
        cells=cells(20, EQUAL, *by_fall("decoupled", falls=FALLS[:2]), by_fall("data-parallel")[0], model="dense-1M"),
        seeds=(0,),
        against=by_fall("data-parallel")[:1],
    ),
    "sparse": Part(
        question="Four learners: is the sparse codec within 1% of int4?",
        cells=cells(4, EQUAL, "decoupled", SPARSE, DENSER),
    ),
    "sparse8": Part(
        question="Eight learners: is the sparse codec within 2% of int4 at a third of its bytes?",
        cells=cells(4, EIGHT, "decoupled", DENSER),
    ),
    "etas": Part(
        question="Would int4 be a stronger reference at another eta?",
        cells=(*cells(4, EQUAL, "decoupled", "decoupled:eta=0.65"), *cells(4, EIGHT, "decoupled", "decoupled:eta=0.4")),
        seeds=(0,),
    ),
    "causes": Part(
        question="Does the sparse codec's cost come from the downlink or from the length of the run?",
        cells=(*cells(4, EIGHT, "decoupled", DENSER, sparse(0.5, 4, 0)), *cells(8, EIGHT, "decoupled", DENSER)),
        seeds=(0,),
    ),
    "muon": Part(
        question="Does Muon bring eight learners within 3% of data-parallel AdamW?",
        cells=cells(
            4,
            EIGHT,
            "decoupled",
            "data-parallel:schedule=constant",
            *(joined(arm, MUON) for arm in ("decoupled:eta=0.6", "data-parallel")),
        ),
        against=("decoupled", "data-parallel:schedule=constant", f"data-parallel:{MUON}"),
    ),
    "hub": Part(
        question="Does the sparse codec suit continued training of a hub model?",
        cells=tuple(
            Cell(arm=arm, tokens=150_000, pretrained="EleutherAI/pythia-14m", common=CONTINUING)
            for arm in ("decoupled", SPARSE)
        ),
        seeds=(0,),
    ),
}
