"""Define the study's parts. A part answers one question on which a default rests.

Every arm is valid for `geo-diloco simulate train --arm`. The model and data are the demo's: 0.2M parameters, trained on
the source of Python's standard library. Held-out loss uses 256 sequences instead of the demo's 64, because arms differ
by less than the noise of 64.
"""

from __future__ import annotations

from dataclasses import dataclass

from benchmarks.study.settings import joined

SEQUENCES = 256
"""Number of held-out sequences, of 128 bytes each."""
MILLION = 1_000_000
TOKENS_PER_SECOND = 20_000
"""The speed of one idle core of the benchmark machine, evaluation included."""


@dataclass(frozen=True, kw_only=True)
class Cell:
    """One arm, trained by equally fast learners for a number of tokens."""

    arm: str
    tokens: int
    learners: int
    common: str = ""
    """Settings that all arms of its comparison have."""

    @property
    def whole_arm(self) -> str:
        """The arm with the common settings, as passed to `--arm`."""
        return joined(self.arm, self.common)


Comparison = tuple[Cell, ...]
"""Cells with the same learners and tokens. The first is the reference for the others."""


@dataclass(frozen=True, kw_only=True)
class Part:
    """One question, and the comparisons that answer it."""

    question: str
    comparisons: tuple[Comparison, ...]
    seeds: tuple[int, ...] = (0,)

    @property
    def cells(self) -> list[Cell]:
        return [cell for comparison in self.comparisons for cell in comparison]


def compare(*arms: str, millions: int, learners: int = 4, common: str = "") -> Comparison:
    """Give each arm the same learners and the same millions of tokens."""
    return tuple(Cell(arm=arm, tokens=millions * MILLION, learners=learners, common=common) for arm in arms)


def sparse(*, eta: float, up: float, down: float) -> str:
    """Return an arm that sends one in `up` values and receives one in `down`."""
    return f"decoupled:eta={eta},codec_up=sparse,density_up={1 / up},codec_down=sparse,density_down={1 / down}"


DEFAULT = "decoupled"
SHORT = 2
"""Millions of tokens in which each of four learners takes about 500 steps. The parts share the default's run."""
LENGTHS = (1, 4)
"""Millions of tokens in which each of two learners takes about 500 and 2,000 steps."""
TO_A_TENTH = "final_share=0.1"
SPARSE = sparse(eta=0.55, up=12, down=5)
"""The sparse codec's default densities."""
DENSER = sparse(eta=0.5, up=4, down=4)
"""The densities that a run chooses on thin links."""
OUTER = ("eta=0.4", "eta=0.7", "eta=1,mu=0", "eta=0.7,mu=0.9", "eta=0.7,mu=0.9,gain_max=2", "kappa=0.5")

PARTS: dict[str, Part] = {
    "outer": Part(
        question="Which outer learning rate and momentum are best?",
        comparisons=(compare(DEFAULT, *(f"decoupled:{each}" for each in OUTER), millions=SHORT),),
    ),
    "merge": Part(
        question="How are deltas best averaged?",
        comparisons=(compare(DEFAULT, "decoupled:merge=mean", millions=SHORT),),
    ),
    "intervals": Part(
        question="How rarely may fragments be merged?",
        comparisons=(compare(DEFAULT, "decoupled:H=8", "decoupled:H=48", "decoupled:H=96", millions=SHORT),),
    ),
    "int4": Part(
        question="What does int4 cost against float32?",
        comparisons=(compare("decoupled:codec_up=none,codec_down=none", DEFAULT, millions=SHORT),),
    ),
    "sparse": Part(
        question="What does the sparse codec cost against int4?",
        comparisons=(compare(DEFAULT, SPARSE, DENSER, millions=SHORT),),
    ),
    "muon": Part(
        question="Does Muon reach a lower loss than AdamW?",
        comparisons=(compare(DEFAULT, "decoupled:eta=0.6,optimizer=muon,lr=6e-3", millions=SHORT),),
    ),
    "decay": Part(
        question="How far should AdamW's learning rate fall?",
        comparisons=tuple(compare(f"decoupled:{TO_A_TENTH}", DEFAULT, millions=each, learners=2) for each in LENGTHS),
    ),
    "tokens": Part(
        question="How many steps does a learner need to come close to data-parallel training?",
        comparisons=tuple(compare("data-parallel", DEFAULT, millions=each, learners=2) for each in LENGTHS),
    ),
}
