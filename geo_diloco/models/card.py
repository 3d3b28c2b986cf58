"""Write an export's README as a model card for the Hugging Face Hub."""

from __future__ import annotations

import csv
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from geo_diloco.common.observability import duration_text
from geo_diloco.data.chat.prompting import Prompting
from geo_diloco.manifest import AboutSpec, RunManifest
from geo_diloco.models.families import auto_class
from geo_diloco.models.stages import Stage

BUFFERS_FILE = "buffers.safetensors"
GENERATION_FILE = "generation_config.json"
CONTRIBUTORS_FILE = "contributors.csv"
CONTRIBUTORS_LISTED = 20


def model_card(manifest: RunManifest, folder: Path, model: Any, facts: Mapping[str, Any]) -> str:
    """Describe the files in `folder`. `facts` are those of `geo_diloco.json`."""
    from huggingface_hub import ModelCardData

    spec, is_adapter = manifest.model, (folder / "adapter_config.json").exists()
    has_config = is_adapter or (folder / "config.json").exists()
    base = spec.pretrained if spec.revision is not None and not spec.from_scratch else None  # never a local path
    about = manifest.about or AboutSpec()
    header = ModelCardData(
        license=about.license or None,
        base_model=base,
        library_name="peft" if is_adapter else "transformers" if has_config else None,
        pipeline_tag="text-generation" if _is_built_causal(manifest, model) else None,
        tags=["geo_diloco", *["lora"] * is_adapter],
    )
    unit = "samples" if manifest.data.own == "script" else "tokens"
    is_trained = "unmerged_fragments" not in facts or len(facts["unmerged_fragments"]) < facts["fragments"]
    summary = "This model was trained with geo_diloco."
    if not is_trained:
        summary = "These are the initial weights of a geo_diloco run. They hold none of its training."
    if about.description:
        summary = f"{_text(about.description)}\n\n{summary}"
    reported = facts.get("reported_metrics", {})
    origin = "as learners reported it" if facts.get("final", True) else "estimated from learners' reports"
    prompting = Prompting.of_facts(facts)
    rows = {
        "Base model": base and f"{_text(base)}, revision {_text(spec.revision)}",
        "Made by": ", ".join(map(_text, filter(None, (about.owner, about.link)))),
        "Licence": _text(about.license),
        "Size": f"{facts['parameters']:,} parameters" if "parameters" in facts else None,
        "Architecture": _architecture_text(manifest),
        "Method": method_text(manifest),
        "Optimizer": _optimizer_text(manifest),
        "Data": _text(data_text(manifest)),
        "Trained on": _amount_text(facts, unit) if is_trained else None,
        "Duration": duration_text(facts["training_seconds"]) if "training_seconds" in facts else None,
        "Context": _context_text(facts),
        "System turn": prompting.system and _cell(prompting.system),
        "Form of the prompts": prompting.form and _cell(prompting.form.replace("\n", r"\n")),
        "Untrained": _unmerged_text(facts) if is_trained else None,
        "Adapter scale": f"{facts['adapter_scale']:g}" if "adapter_scale" in facts else None,
        "Setbacks": " ".join(facts.get("setbacks", ())),
        "Held-out loss": _loss_text(facts),
        "Measured by": _evaluators_text(facts),
        "Warning": "The learners' last work changed no weight" if facts.get("weights_unchanged") else None,
        **{_text(name): f"{value:.4g}" for name, value in facts.get("metrics", {}).items()},
        **{f"{_text(name)}, {origin}": f"{value:.4g}" for name, value in reported.items()},
        "Needs": _version_text(facts),
        "Run": f"`{manifest.run_id()}`" + (f", commit {facts['commit']}" if "commit" in facts else ""),
    }
    table = "\n".join(f"| {name} | {value} |" for name, value in rows.items() if value)
    code = "\n".join(_loading_code(manifest, folder, model, prompting) if has_config else _factory_code(manifest))
    return (
        f"---\n{header.to_yaml()}\n---\n\n# {_text(manifest.name)}\n\n{summary}\n\n"
        f"| Training | |\n|---|---|\n{table}\n\n## Use\n\n```python\n{code}\n```\n"
    )


def method_text(manifest: RunManifest) -> str:
    spec = manifest.model
    if spec.lora:
        return f"LoRA of rank {spec.lora.rank}"
    return "All weights, from scratch" if spec.is_pretraining and not spec.continues_pretraining else "All weights"


def data_text(manifest: RunManifest) -> str:
    """Say only what the owner has written, or else the kind of data. A file's name may be private."""
    if manifest.about is not None and manifest.about.data:
        return manifest.about.data
    if manifest.data.own:
        return "Each learner's own"
    return "Text" if manifest.data.chat is None else "Conversations"


def _architecture_text(manifest: RunManifest) -> str:
    config = manifest.model.config or {}
    sizes = {"num_hidden_layers": "{:,} layers", "hidden_size": "width {:,}", "vocab_size": "{:,} tokens"}
    known = config.get("text_config") or config
    parts = [form.format(known[key]) for key, form in sizes.items() if isinstance(known.get(key), int)]
    return ", ".join([_text(config["model_type"]), *parts]) if config else ""


def _optimizer_text(manifest: RunManifest) -> str:
    if manifest.data.own == "script":
        return "That of the script, with Decoupled DiLoCo"
    return f"{'Muon' if manifest.inner.optimizer == 'muon' else 'AdamW'}, with Decoupled DiLoCo"


def add_stages(folder: Path, stages: Sequence[Stage]) -> None:
    """Append the runs that made this model to the card, the first one first."""
    lines = ["", "## Stages", "", "| Run | Method | Data | Trained on | People |", "|---|---|---|--:|--:|"]
    for each in stages:
        cells = map(_cell, (f"{each.name} ({each.run[:12]})", each.method, each.data, each.amount))
        lines.append(f"| {' | '.join(cells)} | {len(each.people) or 'unknown'} |")
    with (folder / "README.md").open("a", encoding="utf-8") as card:
        card.write("\n".join(lines) + "\n")


def add_report(
    folder: Path, verdict: str, facts: Sequence[str], examples: Sequence[Sequence[str]], measured_by: str = ""
) -> None:
    """Append a fine-tune's report to the card. Only the examples and `measured_by` hold users' text, and are escaped.

    An example is a prompt with its right, first and last answer.
    """
    lines = ["", "## Result", "", verdict, "", *(f"- {fact}" for fact in facts)]
    owners = r"\byour (?=new data|data|rows|answers)"  # the card is for the public
    lines = [re.sub(owners, "the run's ", each) for each in lines]
    if measured_by:
        lines.append(f"- {_cell(measured_by)}")
    if examples:
        lines += ["", "| Prompt | Right answer | Before | After |", "|---|---|---|---|"]
        lines += [f"| {' | '.join(map(_cell, each))} |" for each in examples]
    with (folder / "README.md").open("a", encoding="utf-8") as card:
        card.write("\n".join(lines) + "\n")


def add_contributors(folder: Path, people: Sequence[tuple[str, str, int, int]], *, unit: str) -> None:
    """Append the leading people to the card, and write all to a file. Each is an id, a name, tokens and machines."""
    count = "1 person" if len(people) == 1 else f"{len(people):,} people"
    total = sum(tokens for _, _, tokens, _ in people)
    leaders = people[:CONTRIBUTORS_LISTED]
    lines = ["", "## Contributors", "", f"Its training merged {total:,} {unit} from {count}."]
    lines[-1] += f" [{CONTRIBUTORS_FILE}]({CONTRIBUTORS_FILE}) lists everybody."
    lines += ["", f"| Name | Id | {unit.capitalize()} |", "|---|---|--:|"]
    lines += [f"| {_cell(name) or '*Anonymous*'} | `{person}` | {tokens:,} |" for person, name, tokens, _ in leaders]
    with (folder / "README.md").open("a", encoding="utf-8") as card:
        card.write("\n".join(lines) + "\n")
    with (folder / CONTRIBUTORS_FILE).open("w", encoding="utf-8", newline="") as file:
        table = csv.writer(file, lineterminator="\n")
        table.writerow(("id", "name", unit, "machines"))
        table.writerows((person, _no_formula(name), tokens, machines) for person, name, tokens, machines in people)


def _no_formula(name: str) -> str:
    """A spreadsheet would run a cell that begins with one of these signs, also after a semicolon in some locales."""
    return re.sub(r'(^|;)(?=[\s"]*[=+@-])', r"\1'", name)


def _cell(text: str) -> str:
    """Also escape what would make a link or emphasis of a row's or a model's words."""
    return re.sub(r"[:_]|(?<=\w)\.(?=\w)", lambda found: f"&#{ord(found[0])};", _text(text))


def _is_built_causal(manifest: RunManifest, model: Any) -> bool:
    """Return whether the manifest describes a causal language model. A script run's may have any head."""
    if manifest.script is None:
        return manifest.model.factory is None
    return type(model).__name__.endswith(("ForCausalLM", "LMHeadModel"))


def _text(value: object) -> str:
    """Escape what Markdown or HTML would interpret. The run's owner chose these strings."""
    return re.sub(r"[^\w .,/:+'-]", lambda found: f"&#{ord(found[0])};", " ".join(str(value).split()))


def _literal(value: object) -> str:
    return repr(value).replace("`", r"\x60")


def _amount_text(facts: Mapping[str, Any], unit: str) -> str | None:
    if "tokens" not in facts:
        return None
    amount = f"{facts['tokens']:,} {unit}"
    return f"At most {amount}; a rollback discarded some" if facts.get("tokens_include_discarded") else amount


def _context_text(facts: Mapping[str, Any]) -> str | None:
    if "trained_context" not in facts:
        return None
    return f"{facts['trained_context']:,} tokens. It has seen no longer text, whatever length its config allows"


def _unmerged_text(facts: Mapping[str, Any]) -> str | None:
    if "unmerged_fragments" not in facts:
        return None
    return f"{len(facts['unmerged_fragments'])} of {facts['fragments']} fragments have their initial weights"


def _version_text(facts: Mapping[str, Any]) -> str | None:
    if "transformers_version" not in facts:
        return None
    return f"transformers {facts['transformers_version']}, which wrote the config; version 4 may misread parts of it"


def _loss_text(facts: Mapping[str, Any]) -> str | None:
    if facts.get("unmeasured"):
        return "Unknown: it was not measured, or was not finite. Check this model before you use it"
    if "heldout_loss" not in facts:
        return None
    when = "" if facts["heldout_commit"] == facts["commit"] else f" at commit {facts['heldout_commit']}"
    first = f" (before training: {facts['first_heldout_loss']:.4f})" if "first_heldout_loss" in facts else ""
    return f"{facts['heldout_loss']:.4f}{when}{first}"


def _evaluators_text(facts: Mapping[str, Any]) -> str | None:
    names = [_text(peer[:8]) for peer in facts.get("heldout_measured_by", ())]
    return f"Learner{'s' * (len(names) > 1)} {', '.join(names)}, not verified by the syncer" if names else None


def _factory_code(manifest: RunManifest) -> list[str]:
    module, _, function = str(manifest.model.factory).partition(":")
    if not re.fullmatch(r"[\w.]+", module) or not function.isidentifier():
        module, function = "your_module", "your_factory"
    arguments = f"**{_literal(dict(manifest.model.factory_arguments))}" if manifest.model.factory_arguments else ""
    return [
        "import safetensors.torch\n",
        f"from {module} import {function}\n",
        'folder = "."  # where this file is',
        f"model = {function}({arguments})",
        'model.load_state_dict(safetensors.torch.load_file(f"{folder}/model.safetensors"))',
    ]


def _asking_code(prompting: Prompting) -> list[str]:
    system = f'{{"role": "system", "content": {_literal(prompting.system)}}}, ' if prompting.system else ""
    variables = "".join(f", {name}={value}" for name, value in prompting.template_variables.items())
    variables += ", tools=tools" if prompting.tools else ""
    return [
        *([f"tools = {_literal(prompting.tool_list)}"] if prompting.tools else []),
        f'messages = [{system}{{"role": "user", "content": "Hi"}}]',
        f'prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt"{variables})',
        "print(tokenizer.decode(model.generate(**prompt, max_new_tokens=100)[0]))",
    ]


def _loading_code(manifest: RunManifest, folder: Path, model: Any, prompting: Prompting) -> list[str]:
    spec, imports, lines = manifest.model, {"transformers"}, []
    is_language = _is_built_causal(manifest, model) or type(model).__name__.endswith(("ForCausalLM", "LMHeadModel"))
    loader = auto_class(model.config).__name__ if is_language else type(model).__name__
    if (folder / "adapter_config.json").exists():
        imports.add("peft")
        revision = f", revision={_literal(spec.revision)}" if spec.revision else ""
        lines.append(f"base = transformers.{loader}.from_pretrained({_literal(spec.pretrained)}{revision})")
        if spec.stored_vocab_size is not None:
            lines.append(f"base.resize_token_embeddings({model.config.get_text_config().vocab_size})")
        if "text_config" in (spec.config or {}) and model.config.get_text_config() is model.config:
            lines.append("# The adapter also has its weights under the names of the multimodal class.")
            lines.append('model = peft.PeftModel.from_pretrained(base, folder, strict_adapter_check="ignore")')
        else:
            lines.append("model = peft.PeftModel.from_pretrained(base, folder)")
        if (folder / BUFFERS_FILE).exists():
            imports.add("safetensors.torch")
            lines.append(
                f'model.load_state_dict(safetensors.torch.load_file(f"{{folder}}/{BUFFERS_FILE}"), strict=False)'
            )
        if (folder / GENERATION_FILE).exists():  # it stops at the template's end-of-turn token
            lines.append("model.generation_config = transformers.GenerationConfig.from_pretrained(folder)")
    elif type(model).__module__.startswith("transformers.") or spec.factory is None:
        lines.append(f"model = transformers.{loader}.from_pretrained(folder)")
    else:
        return [*_factory_code(manifest)[1:-1], "model = type(model).from_pretrained(folder)"]
    if is_language and manifest.data.tokenizer == "bytes":
        imports.add("torch")
        lines.append('tokens = torch.tensor([list("Some text".encode())])  # reads UTF-8 bytes, or ids of token files')
    elif (folder / "tokenizer_config.json").exists():
        lines.append("tokenizer = transformers.AutoTokenizer.from_pretrained(folder)")
    if manifest.data.chat is not None:
        lines += _asking_code(prompting)
    return [
        *(f"import {name}" for name in sorted(imports)),
        "",
        'folder = "."  # where this file is, or its name on the hub',
        *lines,
    ]
