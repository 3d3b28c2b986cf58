"""The checks by which every journey is judged."""

import fnmatch
import html
import json
import os
import re
from contextlib import suppress
from pathlib import Path

import peft
import pytest
import torch
import transformers
from typer.testing import CliRunner

from geo_diloco.cli.app import app
from geo_diloco.monitoring.report import report_of
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.runtime.wire.status import RunStatus
from tests.journeys import gguf, models, reference, script, task
from tests.journeys.run import SEQUENCE_LENGTH

IMPROVEMENT_MIN = 0.7
"""The part of the plain loop's improvement that a run must reach."""
TIED_LOGITS = 0.1
"""llama.cpp rounds the inputs of MXFP4 experts to 8 bits, which can swap two tokens whose logits are this close."""


class Export:
    def __init__(self, folder):
        self.folder = folder
        self.model, self.tokenizer = reference.load(folder)
        self.facts = json.loads((folder / "geo_diloco.json").read_text())


def _output_of(*words):
    """Run a command that only reads files in this process, which has everything loaded."""
    result = CliRunner().invoke(app, list(map(str, words)), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    assert "Traceback" not in result.output
    return result.stdout


def no_traceback(run):
    """A member may be deleting its folder of a run meanwhile. Unlike `glob`, `os.walk` skips what has vanished."""
    inner = (
        Path(folder, name) for folder, _, names in os.walk(run.root) for name in fnmatch.filter(names, "log*.jsonl")
    )
    for log in [*run.root.glob("*.log"), *inner]:
        with suppress(FileNotFoundError):
            assert "Traceback" not in log.read_text(errors="replace"), log


def was_refused_before_training(run, output):
    assert f"error {run.journey.refusal}: " in output
    assert run.trained() == 0


def answers_stop(journey, export):
    """After each whole answer, the export must give the right end token, and its own generation config must stop there.

    How well it knows the words before that is judged by its loss.
    """
    tokenizer = export.tokenizer
    settings = export.model.generation_config
    if (export.folder / "generation_config.json").exists():  # peft does not read an adapter's
        settings = transformers.GenerationConfig.from_pretrained(export.folder)
    end_of_answer = tokenizer.convert_tokens_to_ids(models.end_of_answer(journey.model))
    if journey.data.is_chat or journey.training.continues_adapter:
        assert end_of_answer in torch.tensor(settings.eos_token_id).view(-1)
    end = end_of_answer if journey.data.is_chat else tokenizer.eos_token_id
    settings.update(max_new_tokens=2, do_sample=False, pad_token_id=end)
    for pair in task.examples()[1]:
        tokens, _ = models.encode(tokenizer, *pair, is_chat=journey.data.is_chat)
        prompt = torch.tensor([tokens[:-1]])
        mask = torch.ones_like(prompt)
        (output,) = export.model.generate(input_ids=prompt, attention_mask=mask, generation_config=settings)
        assert output.tolist() == [*tokens[:-1], end], tokenizer.decode(output)


def evaluate_agrees(run, export):
    """Without flags, it must read new rows as the run read its own, and answer them as transformers does."""
    pairs = task.examples()[1][:4]
    rows = run.root / f"unseen.{run.journey.data.suffix}"
    run.journey.data.write(rows, pairs)
    written = run.root / "predictions.jsonl"
    words = "evaluate", export.folder, rows, "--predictions", written, "--max-tokens", 8, "--device", "cpu"
    _output_of(*words)
    records = list(map(json.loads, written.read_text().splitlines()))
    assert [(each["prompt"], each["expected"]) for each in records] == pairs
    tokens, start = models.encode(export.tokenizer, *pairs[0], is_chat=True)
    output = export.model.generate(input_ids=torch.tensor([tokens[:start]]), max_new_tokens=8, do_sample=False)
    assert records[0]["prediction"] == export.tokenizer.decode(output[0, start:], skip_special_tokens=True).strip()


def exports_agree(journey, adapter, merged):
    def logits_of(export):
        batch = reference.unseen_batch(export.tokenizer, is_chat=journey.data.is_chat)
        with torch.no_grad():
            return export.model(input_ids=batch["input_ids"]).logits

    torch.testing.assert_close(logits_of(adapter), logits_of(merged), atol=0.001, rtol=0.001)
    if journey.model.must_learn_tokens and journey.data.is_chat:
        assert json.loads((adapter.folder / "adapter_config.json").read_text())["trainable_token_indices"]


def multimodal_class_agrees(journey, adapter, merged):
    """Servers load the class that the base's config names, with its vision tower."""
    loader = transformers.AutoModelForImageTextToText
    base = loader.from_pretrained(models.model_folder(journey.model), dtype=torch.float32)
    whole, report = loader.from_pretrained(merged.folder, dtype=torch.float32, output_loading_info=True)
    assert not report["missing_keys"]
    tokens = reference.unseen_batch(merged.tokenizer, is_chat=journey.data.is_chat)["input_ids"]
    with torch.no_grad():
        for model in (peft.PeftModel.from_pretrained(base, adapter.folder), whole):
            expected = merged.model(input_ids=tokens).logits
            torch.testing.assert_close(model(input_ids=tokens).logits, expected, atol=0.001, rtol=0.001)


def _greedy_continuations(model, tokens, count):
    """Yield each way to add `count` tokens by greedy decoding. There is only one, unless the best tokens tie."""
    if count == 0:
        yield []
        return
    with torch.no_grad():
        logits = model(input_ids=torch.tensor([tokens])).logits[0, -1]
    is_best = logits >= logits.max() - (TIED_LOGITS if model.config.model_type == "gpt_oss" else 0)
    for token in is_best.nonzero().flatten().tolist():
        for rest in _greedy_continuations(model, [*tokens, token], count - 1):
            yield [token, *rest]


def llama_cpp_agrees(run, export):
    """The first word of an answer is chance, and determines the others."""
    question, answer = task.examples()[1][0]
    chat = task.messages(question, answer)[:1]
    prompt = export.tokenizer.apply_chat_template(chat, add_generation_prompt=True, tokenize=False)
    prompt += " ".join(answer.split()[:2])
    continuations = _greedy_continuations(export.model, export.tokenizer.encode(prompt), 4)
    expected = [export.tokenizer.decode(each).strip() for each in continuations]
    assert gguf.answer(export.folder, prompt, 4).strip() in expected


def bases_were_streamed(run):
    for name in run.learners:
        assert ("are streamed from" in run.log(name)) == run.streams(name), run.log(name)


def only_the_asked_learner_compiled(run):
    for name in run.learners:
        was_asked = name == run.learners[0] and "--compile" in run.journey.machine.join_flags
        assert ("compiled in" in run.log(name)) == was_asked, run.log(name)
        assert "without compiling" not in run.log(name)


def replay_passes(run):
    learners = [] if run.journey.network.is_group else run.learners  # members have deleted their files
    for folder in ["founder", *learners, *run.root.glob("*/standby")]:
        result = json.loads(_output_of("replay", run.root / folder, "--json").splitlines()[-1])
        assert result["divergence"] is None
        assert result["num_events"] > 0
        assert result["gaps"] == 0


def status_is_true(run, status, export):
    """Compare a status with the founder's chain, the steps that the learners took, and the export."""
    commits = [each for each in read_entries(run.root / "founder" / "chain.jsonl") if each.kind == "commit"]
    assert status["finished"]
    assert status["commits"] == len(commits)
    assert status["tokens_total"] == commits[-1].tokens_total
    assert run.budget <= status["tokens_total"] <= run.trained()
    assert export.facts["final"] == (export.facts["commit"] == len(commits))
    assert export.facts["final"] or run.journey.output.snapshot
    assert sum(each["tokens"] for each in status["credit"]["leaders"]) == status["tokens_total"]
    if run.journey.network.is_group:
        _members_are_credited(run, status)
        return

    merged = {each["peer"]: each["tokens_merged"] for each in status["learners"] + status["contributors"]}
    rounding = len(commits)  # each credit is rounded down, which shows in a count of samples
    summaries = {name: json.loads((run.root / name / "summary.json").read_text()) for name in run.learners}
    assert merged.keys() == {each["peer"] for each in summaries.values()}
    for name, own in summaries.items():
        assert 0 < merged[own["peer"]] <= run.trained_by(name)
        assert merged[own["peer"]] == pytest.approx(own["tokens_merged"], rel=0.01, abs=rounding)
    assert sum(merged.values()) == pytest.approx(status["tokens_total"], rel=0.01, abs=rounding * len(merged))


def _members_are_credited(run, status):
    """A member has a new learner in an extension."""
    merged = [each["tokens_merged"] for each in status["learners"] + status["contributors"]]
    assert len(merged) == len(run.learners) * (2 if run.journey.midway.name == "extend" else 1)
    assert run.contributions.keys() == set(run.member_names)
    for name, member in run.contributions.items():
        assert member["runs"] == 1
        assert 0 < member["tokens"] <= run.trained_by(name)
    owners = sum(merged) - sum(each["tokens"] for each in run.contributions.values())
    assert owners in (merged if run.journey.network.uses_finetune else [0])


def reported_loss_is_true(run, status, export):
    """Measure the export on the run's held-out rows."""
    if run.journey.data.stays_on_site:
        assert not status["heldout"]
        return
    if run.journey.data.is_script:
        _script_is_kept(run, status, export)
        return
    if run.journey.network.uses_finetune:  # it writes no manifest that `preview` could read
        assert export.facts["heldout_loss"] == pytest.approx(status["heldout"][-1][1])
        if run.journey.data.is_chat:
            rows_have_the_reported_loss(status, export, task.examples()[1])
        return
    preview = _output_of("preview", run.root / "run.toml", "--json")
    rows = [json.loads(line) for line in preview.splitlines() if line[:1] == "{"]
    rows = [row for row in rows if row.pop("split") == "heldout"]
    batch = {key: torch.tensor([row[key] for row in rows]) for key in rows[0]}
    with torch.no_grad():
        measured = pytest.approx(float(export.model(**batch, use_cache=False).loss), abs=0.01)
    losses = {commit: loss for _, commit, _, loss in status["curve"]}
    assert losses[export.facts["commit"]] == measured
    if run.journey.output.snapshot == "best":
        assert losses[export.facts["commit"]] <= losses[status["commits"]]
    if "heldout_loss" in export.facts:
        assert export.facts["heldout_loss"] == pytest.approx(losses[export.facts["heldout_commit"]])


def rows_have_the_reported_loss(status, export, pairs):
    """`pairs` were given as `--test-data`."""
    assert status["samples"]["num_rows"] == len(pairs)
    measured = reference.loss_on(export.model, export.tokenizer, pairs)
    assert export.facts["heldout_loss"] == pytest.approx(measured, abs=0.01)


def report_names_who_measured(run, status, export):
    """The owner's machine measures a small model, unless a member has taken over or the learners have GPUs."""
    report = report_of(RunStatus.model_validate(status))
    if report is None:
        return
    assert report.measured_by in " ".join(run.log(run.founder).split())
    if export.facts["final"]:
        card = html.unescape((export.folder / "README.md").read_text())
        named = re.compile(r"member \S+ \(\w{8}\)")
        assert named.sub("member ID", report.measured_by) in re.sub(r"member [0-9a-f]{8}\b", "member ID", card)
    if run.journey.midway.needs_standby:
        member = rf"member {run.member_names[0]} \(\w{{8}}\)"
        assert re.match(rf"Measured by {member}\..* Nobody could check .*{member} alone", report.measured_by)
    elif run.journey.machine.has_gpu and run.member_names:
        assert re.match(r"Measured by (the owner's machine|member learner1 )", report.measured_by)
        assert ("member" in report.measured_by) == ("Nobody could check" in report.measured_by)
    else:
        assert report.measured_by == "Measured by the owner's machine."


def report_raises_no_alarm(run, status):
    """Every journey learns its task, so its losses must raise no alarm. But no model can know most of its answers.

    `test_verdict.py` has a task whose answers can be known.
    """
    report = report_of(RunStatus.model_validate(status))
    is_fine_tune = not (run.journey.training.is_from_scratch or run.journey.data.is_script)
    if run.journey.data.stays_on_site or not is_fine_tune:
        assert report is None
        return
    journey = run.journey
    by_loss = status["samples"] | {"scores": [], "continues_fine_tune": False}
    assert report_of(RunStatus.model_validate(status | {"samples": by_loss})).verdict == "good", report
    if journey.data.is_chat:  # an answer's first word is chance
        assert report.verdict == "undertrained", report
        assert "before training" in report.facts[0] or (journey.midway.needs_standby and "exactly" in report.facts[0])
        assert report.examples
        assert all(each.expected and each.after for each in report.examples), report
    else:
        assert report.verdict == ("uncertain" if journey.training.continues_adapter else "good"), report
    if journey.network.is_group:
        assert f"Verdict: {report.summary}" in run.log(run.founder)
    elif run.syncer != "founder":
        assert f"report: Verdict: {report.summary}" in run.log(run.syncer)


def budget_suits_the_fleet(run, status):
    """A budget that the owner has set is exact. Several learners lengthen the default one, by at most as much again."""
    planned = status["schedule"]["stop_tokens"]
    if run.journey.training.has_defaults and len(run.learners) > 1:
        assert run.budget < planned <= 2 * run.budget
    elif not run.journey.data.is_script:
        assert planned == run.budget
    assert planned <= status["tokens_total"]


def run_from_scratch_fits_its_fleet(run, export):
    assert export.facts["trained_context"] == SEQUENCE_LENGTH
    entries = read_entries(run.root / "founder" / "chain.jsonl")
    plans = [each.plan for each in entries if each.kind == "plan"]
    if len(run.learners) > 1:
        assert any(each.merge == "mean" and each.mu for each in plans)
        assert any(each.mu for each in entries if each.kind == "commit")


def outage_is_named(run, export):
    assert "The run had an outage" in run.log(run.owner)
    assert "The run had an outage" in (export.folder / "README.md").read_text()


def no_setback_is_named(run, export):
    assert "setbacks" not in export.facts
    for text in (run.log(run.founder), (export.folder / "README.md").read_text()):
        assert not re.search("outage|out of reach|did not deliver", text), text


def _script_is_kept(run, status, export):
    """The export has the script's settings, and no higher loss than the learners measured at their end."""
    assert transformers.GenerationConfig.from_pretrained(export.folder).max_new_tokens == script.MAX_NEW_TOKENS
    if not (export.folder / "adapter_config.json").exists():
        assert f'PARAMETER stop "{models.END_OF_TURN}"' in (export.folder / "Modelfile").read_text()
    last = float(re.findall(r"'eval_loss': '?([\d.e-]+)", run.log(run.learners[-1]))[-1])
    loss = reference.unseen_loss(export.model, export.tokenizer, is_chat=True)
    stated = export.facts["reported_metrics"]["eval_loss"]
    if export.facts["final"]:
        assert loss == pytest.approx(last, abs=0.01)
    else:
        assert stated <= last + 0.001
        assert loss <= last + 0.05
    assert RunStatus.model_validate(status).reported_values["eval_loss"] == pytest.approx(last, abs=0.01)
    if export.facts["final"]:
        assert stated == pytest.approx(loss, abs=0.01)


def loss_is_close_to_a_plain_loops(run, export):
    journey = run.journey
    before, plain = reference.losses(journey)
    before = min(before, task.IGNORANT_LOSS)  # a few steps teach the form, so that must not count
    loss = reference.unseen_loss(export.model, export.tokenizer, is_chat=journey.data.is_chat)
    improvement = (before - loss) / (before - plain)
    summary = f"unseen loss {loss:.3f}, {improvement:.0%} of a plain loop's way from {before:.3f} to {plain:.3f}"
    print(summary)
    assert improvement >= IMPROVEMENT_MIN, summary
