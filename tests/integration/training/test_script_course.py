"""How a script run goes on and ends: schedules, early stopping and the best snapshot."""

import inspect
import shutil
from fractions import Fraction

import pytest
import torch
import transformers
from torch.optim import lr_scheduler

import geo_diloco
from geo_diloco.learner.integrations.schedules import ScriptSchedule
from geo_diloco.learner.integrations.workload import SharedWorkload
from geo_diloco.node import extend, list_snapshots
from tests.support.script_runs import command, script_run, train_in
from tests.support.script_tasks import arguments, classifier, save_encoder
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.usefixtures("direct_peers"),
    pytest.mark.paced,
]

STEPS = 16
ROWS = 4 * STEPS
SCHEDULERS = {
    "LambdaLR": lambda o: lr_scheduler.LambdaLR(o, lambda step: 1 / (step + 1)),
    "MultiplicativeLR": lambda o: lr_scheduler.MultiplicativeLR(o, lambda step: 0.9),
    "StepLR": lambda o: lr_scheduler.StepLR(o, 3),
    "MultiStepLR": lambda o: lr_scheduler.MultiStepLR(o, [5, STEPS - 1]),
    "ConstantLR": lambda o: lr_scheduler.ConstantLR(o, total_iters=STEPS - 1),
    "LinearLR": lambda o: lr_scheduler.LinearLR(o, 1.0, 0.0, STEPS),
    "ExponentialLR": lambda o: lr_scheduler.ExponentialLR(o, 0.8),
    "PolynomialLR": lambda o: lr_scheduler.PolynomialLR(o, STEPS, 2),
    "CosineAnnealingLR": lambda o: lr_scheduler.CosineAnnealingLR(o, STEPS),
    "CosineAnnealingWarmRestarts": lambda o: lr_scheduler.CosineAnnealingWarmRestarts(o, 3, 2),
    "CyclicLR": lambda o: lr_scheduler.CyclicLR(o, 0.01, 0.1, 3, mode="triangular2"),
    "OneCycleLR": lambda o: lr_scheduler.OneCycleLR(o, 0.1, STEPS),
    "SequentialLR": lambda o: lr_scheduler.SequentialLR(o, [SCHEDULERS[n](o) for n in ("ConstantLR", "StepLR")], [4]),
    "ChainedScheduler": lambda o: lr_scheduler.ChainedScheduler([SCHEDULERS[n](o) for n in ("LinearLR", "StepLR")]),
}


def new_scheduler(name, parameters=None):
    return SCHEDULERS[name](torch.optim.SGD(parameters or [torch.zeros(1)], 0.1, momentum=0.9))


def settings_of(scheduler):
    group = scheduler.optimizer.param_groups[0]
    return group["lr"], group["momentum"]


def own_settings(name):
    """Return the rate and momentum at each step of the script alone."""
    scheduler = new_scheduler(name)
    return [(settings_of(scheduler), scheduler.step())[0] for _ in range(STEPS)]


def runs(root, length, train):
    """Call `train` for a run of so many epochs. Yield the positions in the script's schedule that it should take."""
    with script_run(root, "--labels", "no,yes", "--epochs", 1 if length == "extended" else length) as invite:
        first = train(invite)
    if length != "extended":
        yield first, [int(step / length) for step in range(int(STEPS * length))]
        return
    extend(root / "founder", [f"tokens={2 * ROWS}"])
    with geo_diloco.found(root / "founder") as founder:
        yield train(founder.invite), [step // 2 for step in range(STEPS, 2 * STEPS)]


@pytest.fixture(autouse=True)
def _base(tmp_path):
    save_encoder(tmp_path / "base")


def script(root, **changes):
    trainer = classifier()(root / "base", lambda model: model, arguments(root, **changes))
    trainer.train_dataset = 2 * trainer.train_dataset
    return trainer


def test_the_schedulers_here_are_all_that_torch_has():
    classes = {name for name in lr_scheduler.__all__ if inspect.isclass(getattr(lr_scheduler, name))}
    assert classes - {"LRScheduler", "ReduceLROnPlateau"} == set(SCHEDULERS)


@pytest.mark.parametrize("length", [0.5, 2, "extended"])
def test_every_scheduler_follows_the_run(tmp_path, length):
    def train(invite):
        seen = {name: [] for name in SCHEDULERS}
        schedulers = {name: new_scheduler(name) for name in SCHEDULERS}
        schedule = ScriptSchedule(list(schedulers.values()))
        with geo_diloco.join(invite, run_dir=tmp_path / "learner") as peer:
            model = peer.build_model()
            learner = peer.learner(model, torch.optim.SGD(model.parameters()))
            for scheduler in schedulers.values():
                assert schedule.follow(scheduler, STEPS) is None
                learner.register_scheduler(scheduler)
                learner.register_state(type(scheduler).__name__, scheduler.optimizer)
            workload = SharedWorkload(learner, peer.manifest.script, rows=ROWS, step_samples=Fraction(4), steps=STEPS)
            workload.declare()
            wait_until(lambda: learner._token_limit is not None, "the limit")  # these steps take no time
            learner.carry_out_orders()
            while not learner.should_stop():
                schedule.move_to(workload.progress)
                for name, scheduler in schedulers.items():
                    seen[name].append(settings_of(scheduler))
                workload.count_step()
                learner.step(workload.take_samples())
        return seen

    for seen, positions in runs(tmp_path, length, train):
        for name in SCHEDULERS:
            own = own_settings(name)
            assert seen[name] == [pytest.approx(own[position]) for position in positions], name


@pytest.mark.parametrize("length", [0.5, 2, "extended"])
@pytest.mark.parametrize("library", ["transformers", "lightning"])
def test_a_trainer_does_not_step_the_scheduler_beside_the_run(tmp_path, library, length):
    import lightning

    name = "CosineAnnealingLR"

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.net(input_ids=batch, labels=batch[:, 0] % 2).loss

        def configure_optimizers(self):
            return [self.scheduler.optimizer], [{"scheduler": self.scheduler, "interval": "step"}]

    def train(invite):
        seen = []
        trainer = script(tmp_path, num_train_epochs=1, per_device_train_batch_size=4)
        scheduler = new_scheduler(name, list(trainer.model.parameters()))
        peer = geo_diloco.join(invite, run_dir=tmp_path / "learner")

        def record(*_):
            wait_until(lambda: peer._learner._token_limit is not None, "the limit")
            seen.append(settings_of(scheduler))

        scheduler.optimizer.register_step_pre_hook(record)
        if library == "transformers":
            trainer.optimizer = scheduler.optimizer
            trainer.lr_scheduler = scheduler
            peer.attach_trainer(trainer)
            trainer.train()
            return seen
        module = Module()
        module.net = trainer.model
        module.scheduler = scheduler
        trainer = lightning.Trainer(accelerator="cpu", max_epochs=1, barebones=True)
        peer.attach_trainer(trainer)
        trainer.fit(module, torch.utils.data.DataLoader(torch.arange(ROWS)[:, None] % 32, 4))
        return seen

    for seen, positions in runs(tmp_path, length, train):
        assert seen == [pytest.approx(own_settings(name)[position]) for position in positions]


def test_a_scheduler_that_cannot_follow_is_named_when_it_attaches(tmp_path):
    options = {"lr_scheduler_type": "reduce_lr_on_plateau", "eval_strategy": "epoch", "num_train_epochs": 1}
    trainer = script(tmp_path, **options)
    with script_run(tmp_path, "--labels", "no,yes") as invite:
        assert "ReduceLROnPlateau cannot follow the run" in train_in(invite, trainer)
    assert trainer.lr_scheduler.last_epoch == 1


def has_finished(invite):
    wait_until(lambda: geo_diloco.fetch_status(invite)["finished"], "the end of the run")
    return geo_diloco.fetch_status(invite)


def test_early_stopping_keeps_its_patience_and_ends_the_run(tmp_path):
    options = {"eval_strategy": "steps", "eval_steps": 12, "metric_for_best_model": "flat", "num_train_epochs": 6}
    trainer = script(tmp_path, **options)
    trainer.compute_metrics = lambda _: {"flat": 1.0}
    trainer.add_callback(transformers.EarlyStoppingCallback(2))
    with script_run(tmp_path, "--labels", "no,yes") as invite:
        train_in(invite, trainer)
        status = has_finished(invite)
    assert trainer.state.global_step == 36
    assert sum("eval_flat" in each for each in trainer.state.log_history) > 3
    assert status["tokens_total"] == 36 * 8
    assert "scripts have ended" in status["finish_reason"]


def test_a_plain_loop_ends_the_run_unless_it_was_asked_to_stop(tmp_path):
    def loop(invite, *, is_stopped=False):
        with geo_diloco.join(invite) as peer:
            model = peer.build_model()
            learner = peer.learner(model, torch.optim.SGD(model.parameters()))
            learner.step(4)
            if is_stopped:
                peer.request_stop("test")

    with script_run(tmp_path) as invite:
        loop(invite, is_stopped=True)
        loop(invite)
        assert has_finished(invite)["tokens_total"] == 8
    extend(tmp_path / "founder", ["tokens=100"])
    with geo_diloco.found(tmp_path / "founder") as founder:
        loop(founder.invite)
        assert has_finished(founder.invite)["tokens_total"] == 12


@pytest.mark.parametrize("goal", ["--minimize", "--maximize"])
def test_the_best_snapshot_is_no_worse_than_the_final_model(tmp_path, monkeypatch, goal):
    monkeypatch.setattr("geo_diloco.node.handlers.archive.WRITE_BYTES_PER_S", 1)
    trainer = script(tmp_path, eval_strategy="steps", eval_steps=1000, num_train_epochs=8)
    trainer.compute_metrics = lambda _: {"left": -trainer.state.global_step}
    with script_run(tmp_path, "--labels", "no,yes", goal, "eval_left") as invite:
        train_in(invite, trainer, pace_ms=50)

        def best():
            return next(each for each in list_snapshots(tmp_path / "founder") if each["best"])

        if goal == "--minimize":
            wait_until(lambda: best()["reported"]["eval_left"] == -trainer.state.global_step, "the last evaluation")
        commits = geo_diloco.fetch_status(invite)["commits"]
    assert (best()["snapshot"] == commits) == (goal == "--minimize")
    if goal == "--minimize":  # as on a standby, or with a full disk
        shutil.rmtree(tmp_path / "founder" / "snapshots" / str(commits))
    command("export", tmp_path / "founder", "--snapshot", "best", "--to", tmp_path / "best")
    assert ('"final": true' in (tmp_path / "best" / "geo_diloco.json").read_text()) == (goal == "--minimize")
    assert ("estimated" in (tmp_path / "best" / "README.md").read_text()) == (goal == "--maximize")
