"""A script run's export answers as the model that the script saves."""

import numbers

import pytest
import torch

from tests.support.script_runs import command, script_run, train_in
from tests.support.script_tasks import TASKS, arguments, with_adapters

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore"), pytest.mark.usefixtures("direct_peers")]


def leaves(answer):
    if isinstance(answer, dict):
        return leaves(sorted(answer.items()))
    if isinstance(answer, list | tuple):
        return [leaf for each in answer for leaf in leaves(each)]
    return [answer]


def save_own(trainer):
    """Save as a script does. An adapter holds no config, so a script that has changed one merges it first."""
    if hasattr(trainer.model, "merge_and_unload"):
        trainer.model = trainer.model.merge_and_unload()
    trainer.save_model()


@pytest.mark.parametrize("lora", [False, True], ids=["full", "lora"])
@pytest.mark.parametrize("name", TASKS)
def test_the_export_answers_as_the_scripts_own_model(tmp_path, name, lora):
    task = TASKS[name]
    torch.manual_seed(0)
    task.save_base(tmp_path / "base")
    with script_run(tmp_path, *task.flags, *["--lora"] * lora) as invite:
        printed = (tmp_path / "init.txt").read_text()
        adapt = (lambda model: with_adapters(model, printed)) if lora else (lambda model: model)
        trainer = task.make_trainer(tmp_path / "base", adapt, arguments(tmp_path))
        log = train_in(invite, trainer, run_dir=tmp_path / "learner")
        command("export", invite if lora else tmp_path / "learner", "--to", tmp_path / "export")
    save_own(trainer)
    assert '"warning"' not in log
    exported, own = (leaves(task.ask(tmp_path / folder)) for folder in ("export", "own"))
    assert exported == [pytest.approx(each, abs=1e-4) if isinstance(each, numbers.Real) else each for each in own]
