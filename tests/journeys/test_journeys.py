"""Take real processes from `init` or `finetune` to a loaded export."""

import pytest

from tests.journeys import cases, checks, gguf, gpu, models, task
from tests.journeys.choices import COMPILED, FINETUNED, Journey
from tests.journeys.group import FinetuneRun, GroupRun, InternetRun
from tests.journeys.run import Refused, Run, earlier_adapter

JOURNEYS = [*cases.journeys(cases.SEED), *map(Journey.named, FINETUNED + COMPILED)]


def starting_point(journey):
    base = models.model_folder(journey.model)
    if not journey.training.continues_adapter:
        return base
    return earlier_adapter(Journey.named(f"calm-{journey.model.name}-default-lora-messages-open-invite-1"), base)


def run_of(journey, root):
    kind = {"group": GroupRun, "finetune": FinetuneRun, "internet": InternetRun}.get(journey.network.name, Run)
    if journey.network.uses_finetune and journey.data.is_chat:
        journey = journey.with_test_data(root, task.examples()[1])
    return kind(root, journey, starting_point(journey))


def export(run):
    """Export the run, and then its merged model if it has an adapter. Return the folders."""
    if run.journey.network.uses_finetune:
        assert not (run.root / "model/adapter_config.json").exists()
        return [run.root / "model"]
    output = run.journey.output
    flags = ["--snapshot", output.snapshot] if output.snapshot else []
    forms = {"adapter": [], "model": ["--merge"]} if run.journey.training.has_adapter else {"model": []}
    for name, more in forms.items():
        if output.to_gguf and name == "model":
            gguf.export(run, output.source(run), "--to", name, *flags)
        else:
            run.command("export", output.source(run), "--to", name, *flags, *more)
    return [run.root / name for name in forms]


def case_of(journey):
    return pytest.param(journey, id=str(journey), marks=pytest.mark.paced if journey.is_paced else ())


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:Found unexpected adapter keys")  # Qwen3.5's has the names of two classes
@pytest.mark.parametrize("journey", [case_of(each) for each in JOURNEYS])
def test_journey(journey, tmp_path):
    with run_of(journey, tmp_path) as run:
        try:
            run.init(task.examples()[0], journey.epochs)
            run.open()
            run.train()
        except Refused as refusal:
            if journey.refusal is None:
                raise
            checks.was_refused_before_training(run, str(refusal))
            return
        assert journey.refusal is None

        folders = export(run)
        run.end()
        status = run.ask("status", run.syncer)
        exports = [checks.Export(folder) for folder in folders]
        for each in exports:
            checks.answers_stop(journey, each)
            checks.status_is_true(run, status, each)
        if len(exports) > 1:
            checks.exports_agree(journey, *exports)
        if journey.training.has_adapter and journey.model.has_vision:
            checks.multimodal_class_agrees(journey, *exports)
        if journey.data.is_chat:
            checks.evaluate_agrees(run, exports[-1])
        if journey.output.to_gguf:
            checks.llama_cpp_agrees(run, exports[-1])
        if journey.machine.has_gpu:
            gpu.only_cards_ran_the_model(run, status, folders[-1])
        checks.budget_suits_the_fleet(run, status)
        if journey.training.is_from_scratch:
            checks.run_from_scratch_fits_its_fleet(run, exports[-1])
        if journey.midway.name == "founder_asleep":
            checks.outage_is_named(run, exports[-1])
        if journey.midway.name == "come_and_go":
            checks.no_setback_is_named(run, exports[-1])
        checks.bases_were_streamed(run)
        checks.only_the_asked_learner_compiled(run)
        checks.reported_loss_is_true(run, status, exports[-1])
        checks.report_raises_no_alarm(run, status)
        if journey.network.is_group:
            checks.report_names_who_measured(run, status, exports[-1])
        checks.replay_passes(run)
        checks.no_traceback(run)
    checks.loss_is_close_to_a_plain_loops(run, exports[-1])
