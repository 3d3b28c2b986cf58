"""Load `examples/reference.py`, and give the package the same model, data and settings.

    python -m tests.support.reference_algorithm INVITE RUN_DIR ROWS

runs a real learner whose batches have ROWS rows.
"""

import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace

import torch
from torch.nn.utils import parameters_to_vector

import geo_diloco
from geo_diloco.manifest import (
    CodecSpec,
    DataSpec,
    EvalSpec,
    InnerSpec,
    ModelSpec,
    OuterSpec,
    RunManifest,
    StopSpec,
    SyncSpec,
)

PATH = Path(__file__).parents[2] / "examples" / "reference.py"
ROWS = (8, 16, 24)
"""The batch sizes of the three learners, which weigh 1, 4 and 9. Each size is also the seed of that learner's data."""
SWEEPS = 5
SEED = 11
ROUNDING = 1e-5
"""The largest `distance` that counts as equal."""


def load(old="", new=""):
    """Return the example as a module, with the one passage `old` of its source replaced by `new`."""
    source = PATH.read_text("utf-8")
    if old:
        assert source.count(old) == 1, old
        source = source.replace(old, new)
    module = ModuleType("reference_example")
    sys.modules[module.__name__] = module  # dataclasses look their module up
    exec(compile(source, PATH, "exec"), vars(module))
    return module


reference = load()


class HookedNextByte(reference.NextByte):
    """The example's model, with the methods from which the simulator takes its data and losses."""

    def training_loss(self, batch):
        return self(batch)

    def heldout_loss(self):
        return self(reference.HELD_OUT[:16]).item()

    def batches(self, spec, **position):
        return SimpleNamespace(next_batch=batches(spec.batch_size).__next__, cursor=0)


@geo_diloco.model_factory
def next_byte():
    return HookedNextByte(width=8)


def batches(rows):
    return reference.random_batches(seed=rows, num_rows=rows)


def initial_model():
    torch.manual_seed(SEED)
    return next_byte()


def lockstep_settings(*, num_fragments=3, interval=8, overlap=5):
    """The default overlap outlasts the first delta of fragment 1 so far that the cap on the carry applies."""
    return reference.Settings(
        num_fragments=num_fragments,
        interval=interval,
        overlap=overlap,
        num_rounds=SWEEPS * num_fragments,
        quorum=len(ROWS),
        lockstep=True,
    )


def manifest_of(settings):
    """The rules of the merge and of the carry are left at the package's defaults."""
    data = DataSpec(sequence_length=reference.CONTEXT + 1, batch_size=sum(ROWS) // len(ROWS))
    return RunManifest(
        model=ModelSpec(factory=f"{__spec__.name}:next_byte", seed=SEED),
        data=data,
        inner=InnerSpec(
            learning_rate=settings.inner_lr,
            betas=(0.9, 0.999),
            weight_decay=0.0,
            gradient_clip=0.0,
            schedule="constant",
            warmup_steps=0,
        ),
        sync=SyncSpec(
            interval_steps=settings.interval,
            num_fragments=settings.num_fragments,
            overlap_steps=settings.overlap,
            quorum=settings.quorum,
            lockstep=True,
        ),
        outer=OuterSpec(eta=settings.outer_lr, mu=settings.outer_momentum),
        codec_up=CodecSpec(name="none"),
        codec_down=CodecSpec(name="none"),
        stop=StopSpec(commits=settings.num_rounds),
        evaluation=EvalSpec(every_seconds=0.0),
    )


def trained_by(example, settings):
    """Return the model that the example's own loops train."""
    model = initial_model()
    example.train(model, {str(rows): batches(rows) for rows in ROWS}, settings, lambda update: None)
    return model


def distance(model, wanted):
    """Return the distance between two models, as a fraction of how far `wanted` has moved in training."""
    got, end, start = (parameters_to_vector(each.parameters()).detach() for each in (model, wanted, initial_model()))
    return float((got - end).norm() / (end - start).norm())


def main(invite, run_dir, rows):
    with geo_diloco.join(invite, run_dir=run_dir, threads=1) as peer:
        model = peer.build_model()
        optimizer = torch.optim.AdamW(model.parameters(), lr=peer.manifest.inner.learning_rate, weight_decay=0.0)
        learner = peer.learner(model, optimizer)
        for batch in batches(int(rows)):
            loss = model(batch)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if learner.step(tokens=batch.numel(), loss=loss):
                break


if __name__ == "__main__":
    main(*sys.argv[1:])
