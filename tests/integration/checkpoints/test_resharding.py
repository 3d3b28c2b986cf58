"""A checkpoint resumes on any number of ranks."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file, save_file

from geo_diloco.errors import RunDirError
from geo_diloco.learner.checkpoint.store import load_learner
from tests.support.stored_runs import FIXTURES
from tests.support.torchrun import run_ranks
from tests.support.training.checkpointed_script import Trainer

FIXTURE = FIXTURES / "sharded"
"""Written by `record("fsdp", ...)` on two ranks. Never regenerate it."""
KINDS = ("fsdp", "ddp", "zero", "bf16")


def record(kind: str, folder: Path) -> None:
    """Save after two steps, with the state at that point and one step later."""
    trainer = Trainer(kind)
    trainer.step()
    trainer.step()
    trainer.save(folder)
    (folder / f"random-{trainer.rank}.txt").write_text(str(torch.randint(10**9, ()).item()))
    for name in ("saved", "next"):
        values = trainer.values()
        if trainer.rank == 0:
            save_file(values, folder / f"{name}.safetensors")
        trainer.step()


def check_resume(kind: str, folder: Path, saved_by: int) -> None:
    trainer = Trainer(kind, folder)
    drawn = str(torch.randint(10**9, ()).item())
    same_draw = [rank for rank in range(saved_by) if (folder / f"random-{rank}.txt").read_text() == drawn]
    assert same_draw == ([trainer.rank] if trainer.rank < saved_by else [])
    source = trainer.rank % saved_by
    assert trainer.per_rank.state == (f"rank {source}".encode(), source)
    warned_about = [text.split()[0] for text in trainer.state.saved.warnings]
    assert warned_about == ([] if saved_by in (1, trainer.size) else ["'per_rank'"])
    torch.testing.assert_close(trainer.values(), load_file(folder / "saved.safetensors"), rtol=0, atol=0)
    trainer.step()
    atol = 0 if trainer.size == saved_by else 2e-2 if kind == "bf16" else 1e-5
    torch.testing.assert_close(trainer.values(), load_file(folder / "next.safetensors"), rtol=0, atol=atol)


def check_rank_local_optimizer_state(folder: Path) -> None:
    trainer = Trainer("fsdp")
    trainer.step()
    (state,) = trainer.optimizers[1].state.values()
    state["local"] = torch.full((2,), float(trainer.rank))
    trainer.save(folder)
    (restored,) = Trainer("fsdp", folder).optimizers[1].state.values()
    assert restored["local"].tolist() == [trainer.rank] * 2


def on_two_ranks(root: str) -> None:
    dist.init_process_group("gloo")
    for kind in KINDS:
        record(kind, Path(root, kind))
        check_resume(kind, Path(root, kind), 2)
    for kind in ("fsdp", "ddp"):
        check_resume(kind, Path(root, "single"), 1)
    check_rank_local_optimizer_state(Path(root, "local"))
    dist.barrier()
    dist.destroy_process_group()


def on_four_ranks(root: str) -> None:
    dist.init_process_group("gloo")
    for kind, source in [*zip(KINDS, KINDS, strict=True), ("hsdp", "fsdp"), ("fsdp", "ddp"), ("ddp", "fsdp")]:
        check_resume(kind, Path(root, source), 2)
    record("hsdp", Path(root, "hsdp"))
    record("fsdp", Path(root, "four"))
    dist.barrier()
    dist.destroy_process_group()


@pytest.mark.slow
def test_checkpoint_from_two_ranks_resumes_on_one_and_four(tmp_path: Path) -> None:
    record("plain", tmp_path / "single")
    run_ranks(on_two_ranks, tmp_path, ranks=2)
    for kind in KINDS:
        check_resume(kind, tmp_path / kind, 2)
    assert all(len(each.shards) == 1 for each in load_learner(tmp_path / "ddp").shards.tensors.values())
    resized = Trainer("plain", tmp_path / "local")
    assert "SGD fits only 2 ranks" in resized.state.saved.warnings[0]
    assert [bool(each.state) for each in resized.optimizers] == [True, False]
    run_ranks(on_four_ranks, tmp_path, ranks=4)
    for name in ("hsdp", "four"):
        check_resume("plain", tmp_path / name, 4)


@pytest.mark.parametrize("kind", ["plain", "bf16"])
def test_single_process_resumes_exactly(kind: str, tmp_path: Path) -> None:
    record(kind, tmp_path)
    check_resume(kind, tmp_path, 1)


def test_stored_checkpoint_resumes() -> None:
    check_resume("plain", FIXTURE, 2)
    saved = load_learner(FIXTURE)
    assert saved.tensors["anchor.0"].tolist() == [1, 1]
    assert {path.suffix for path in saved.path.iterdir()} == {".json", ".safetensors"}


@pytest.mark.parametrize("name", ["shards.json", "rank-00000.safetensors", "rank-00001.safetensors"])
def test_damaged_or_missing_file_falls_back(name: str, tmp_path: Path) -> None:
    older, newer = (shutil.copytree(FIXTURE / "save-00000001", tmp_path / f"save-0000000{n}") for n in (1, 2))
    assert load_learner(tmp_path).path == newer
    data = (newer / name).read_bytes()
    (newer / name).write_bytes(data[:-1] + bytes([data[-1] ^ 1]))
    assert load_learner(tmp_path).path == older
    (newer / name).unlink()
    assert load_learner(tmp_path).path == older


def test_newer_format_asks_for_an_upgrade(tmp_path: Path) -> None:
    folder = shutil.copytree(FIXTURE / "save-00000001", tmp_path / "save-00000001")
    (folder / "shards.json").write_text(json.dumps({"version": 2}))
    (folder / "digests.json").write_text("{}")
    with pytest.raises(RunDirError, match="upgrade"):
        load_learner(tmp_path)
