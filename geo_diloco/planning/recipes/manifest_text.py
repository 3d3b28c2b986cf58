"""Write the settings that `init` chose as a short, commented manifest."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence

from geo_diloco.manifest import (
    AdaptiveSpec,
    DataSpec,
    LoraSpec,
    ModelSpec,
    RowSpec,
    RunManifest,
    SourceSpec,
    stored_form,
)

MUON_RATE_FACTOR = 3
_ROW_COMMENTS = {
    "context_fields": "they follow the prompt, where a row has them",
    "system_field": "where a row has it",
    "end_tokens": "removed from the data, since the run adds its own",
    "drop_nulls": "they only pad the table",
    "guessed": "a file of another form is guessed anew; without this line, it is refused",
}


def manifest_text(manifest: RunManifest, heading: str, epoch_tokens: int) -> str:
    inner = manifest.inner
    passes = "of all learners together" if manifest.data.own else epochs_text(manifest.stop.tokens / epoch_tokens)
    if not manifest.stop.tokens:
        passes = "no limit, until `finish --cooldown`"
    election = _changed_lines(manifest.election, "lease_seconds", "electors", "one_machine")
    adapts = manifest.adaptive or AdaptiveSpec()
    lines = [
        f"# {heading}",
        "# `geo-diloco init` without options writes a manifest with the other settings.",
        *_name_lines(manifest),
        *_about_lines(manifest),
        *_model_lines(manifest.model),
        *_data_lines(manifest.data, manifest.model.pretrained),
        "\n[inner]",
        _line(
            "optimizer", manifest.inner.optimizer, f'"muon" takes about {MUON_RATE_FACTOR} times the rate of "adamw"'
        ),
        _line("learning_rate", manifest.inner.learning_rate, "the peak"),
        _line("schedule", manifest.inner.schedule, "how the learning rate decays"),
        *([_line("betas", inner.betas)] if adapts.betas else _changed_lines(inner, "betas")),
        *_changed_lines(inner, "weight_decay", "decay_embeddings", "z_loss", "gradient_clip"),
        _line("warmup_steps", manifest.inner.warmup_steps),
        _line("final_share", manifest.inner.final_share, "last learning rate, as a share of the peak"),
        "\n[sync]",
        _line(
            "interval_steps",
            manifest.sync.interval_steps,
            "steps between merges of a fragment; raise it for slow links",
        ),
        _line("num_fragments", manifest.sync.num_fragments),
        *([_line("merge", manifest.sync.merge)] if adapts.merge else _changed_lines(manifest.sync, "merge")),
        *_changed_lines(manifest.sync, "quorum", "grace", "grace_gamma", "defences"),
        *_outer_lines(manifest),
        *_codec_lines(manifest),
        "\n[stop]",
        _line("tokens", manifest.stop.tokens, f"{passes}; `minutes` and `commits` can also end a run"),
        "\n[evaluation]",
        _line("every_seconds", manifest.evaluation.every_seconds, "how often the held-out loss is measured"),
        _line("sequences", manifest.evaluation.sequences),
        *_changed_lines(manifest.evaluation, "keep_every", "prompts", "choices", "questions"),
        '# prompts = ["Who are you?"]  # the dashboard shows how the answers change',
        *(("\n[election]", *election) if election else ()),
        *(_adaptive_lines(manifest.adaptive) if manifest.adaptive else ()),
    ]
    return "\n".join(filter(None, lines)) + "\n"


def _changed_lines(section: object, *names: str) -> list[str]:
    """Return the lines of those settings that differ from their defaults."""
    values = {name: getattr(section, name) for name in names}
    return [_line(name, value) for name, value in values.items() if value != getattr(type(section), name)]


def _name_lines(manifest: RunManifest) -> list[str]:
    comments = {
        "token": "private: only peers with an invite can read or train the run",
        "open": "public: anyone who reaches the run can read it and train",
    }
    return [_line("name", manifest.name), _line("admission", manifest.admission, comments[manifest.admission])]


def _about_lines(manifest: RunManifest) -> list[str]:
    if manifest.about is None:
        return []
    comments = {
        "description": "what the model is for",
        "owner": "who runs this",
        "link": "the project's own page",
        "data": "what the corpus is",
        "license": 'of the model, such as "apache-2.0"',
        "model_url": "where the finished model will be",
    }
    lines = [_line(key, getattr(manifest.about, key), comment) for key, comment in comments.items()]
    return ["\n[about]  # for the public page and the model's card", *lines]


def epochs_text(epochs: float) -> str:
    count = f"{float(f'{epochs:.2g}'):g}"
    return f"about {count} epoch{'s' * (count != '1')}"


def script_manifest_text(manifest: RunManifest) -> str:
    """Return the manifest for a factory model that is trained by scripts."""
    lines = [
        *_name_lines(manifest),
        "\n[model]",
        _line("factory", manifest.model.factory, "importable, or in the current folder, on every peer"),
        "\n[data]",
        _line("own", manifest.data.own, "the learners' script loads the data"),
        _line(
            "batch_size",
            manifest.data.batch_size,
            f"times {manifest.data.sequence_length}: roughly the samples or tokens of a step",
        ),
        '# tokenizer = "NAME"       # a hub name or a folder; the export then includes it',
        "\n[inner]",
        _line(
            "learning_rate",
            manifest.inner.learning_rate,
            "the script sets its own; amending this scales it in proportion",
        ),
        _line("schedule", manifest.inner.schedule, 'or "cosine" or "linear", unless the script has a scheduler'),
        "\n[sync]",
        _line(
            "interval_steps",
            manifest.sync.interval_steps,
            "steps between merges of a fragment; raise it for slow links",
        ),
        _line("num_fragments", manifest.sync.num_fragments),
        "\n[stop]",
        _line("minutes", manifest.stop.minutes, "or `tokens`, which counts the samples of all learners"),
        *(_adaptive_lines(manifest.adaptive) if manifest.adaptive else ()),
    ]
    return "\n".join(filter(None, lines)) + "\n"


def script_run_text(manifest: RunManifest) -> str:
    """Return the manifest of a run with `[script]`. It has no setting that the script decides."""
    script = manifest.script
    assert script is not None
    tokenizer = manifest.data.tokenizer
    lines = [
        "# The learners' script sets the data, the objective, the batch size and the optimizer.",
        *_name_lines(manifest),
        *_model_lines(manifest.model),
        *(() if tokenizer in ("bytes", manifest.model.pretrained) else ("\n[data]", _line("tokenizer", tokenizer))),
        "\n[script]",
        _line("maximize", script.maximize or None, "the logged metric by which the run is judged"),
        _line("minimize", script.minimize or None, "the logged metric by which the run is judged"),
        _line("epochs", script.epochs, "of all learners together; with 0 they share the script's own length"),
        "\n[sync]",
        _line("interval_steps", manifest.sync.interval_steps, "steps between merges of a fragment"),
        _line("num_fragments", manifest.sync.num_fragments),
        _line("merge", manifest.sync.merge),
        "\n[outer]",
        _line("eta", manifest.outer.eta, "outer learning rate"),
        _line("mu", manifest.outer.mu, "outer momentum"),
        *_codec_lines(manifest),
        *(_adaptive_lines(manifest.adaptive) if manifest.adaptive else ()),
    ]
    return "\n".join(filter(None, lines)) + "\n"


def run_name(model: ModelSpec) -> str:
    name = model.factory.partition(":")[2] if model.factory else os.path.basename(model.pretrained or "")
    return "".join(filter(str.isprintable, name)).strip()[:80] or "run"


def _data_lines(data: DataSpec, model: str | None) -> list[str]:
    lines = [
        "\n[data]",
        _line("own", data.own, "each learner names its data with `join --data-dir`"),
        *(() if data.mix else _source_lines(data)[bool(data.own) :]),
        _line("test_source", data.test_source, "the held-out loss is measured on this"),
        _line("heldout_share", None if data.heldout_share == DataSpec.heldout_share else data.heldout_share),
        _line("tokenizer", None if data.tokenizer == model else data.tokenizer),
        _line("bos", data.bos, "documents and sequences of plain text begin with the tokenizer's BOS token"),
        *_changed_lines(data, "mask_documents", "end_token", "special_tokens", "accept"),
        _line("sequence_length", data.sequence_length),
        _line(
            "batch_size",
            data.batch_size,
            "per step of each GPU or CPU learner; `join --micro-batch` splits it to save memory",
        ),
    ]
    if (chat := data.chat) is not None:
        lines += [
            "\n[data.chat]",
            _line("template", chat.template, '"plain", "chatml" or a Jinja file; the export carries it'),
            _line("train_on", chat.train_on, '"assistant" for the answers, or "all"'),
            _line("packing", chat.packing, "several examples in a sequence, without attention between them"),
        ]
    lines += _row_lines("data.rows", data.rows)
    for each in data.mix:
        lines += ["\n[[data.mix]]", *_source_lines(each), _line("weight", each.weight, "relative share of the tokens")]
        lines += _row_lines("data.mix.rows", each.rows)
    return lines


def _row_lines(table: str, descriptions: Sequence[RowSpec]) -> list[str]:
    lines = []
    for described in descriptions:
        lines.append(f"\n[[{table}]]  # how each row is read")
        lines += [_line(key, value, _ROW_COMMENTS.get(key, "")) for key, value in stored_form(described).items()]
    return lines


def _source_lines(source: DataSpec | SourceSpec) -> list[str]:
    keys = (
        "text_field",
        "messages_field",
        "prompt_field",
        "answer_field",
        "encoding",
        "token_dtype",
        "keep_rows",
        "ignored_fields",
        "exclude",
    )
    return [
        _line("source", source.source),
        _line("serve", source.serve or None, "learners, and anyone else who can read the run, can download it"),
        *(_line(key, getattr(source, key)) for key in keys if getattr(source, key) != getattr(type(source), key)),
    ]


def _adaptive_lines(adaptive: AdaptiveSpec) -> list[str]:
    return [
        "\n[adaptive]",
        "# The run fits these to its learners and links. To fix one, change its value above, or delete its line here.",
        *(_line(name, getattr(adaptive, name)) for name in adaptive.names()),
    ]


def _outer_lines(manifest: RunManifest) -> list[str]:
    outer = manifest.outer
    return ["\n[outer]", _line("eta", outer.eta, "outer learning rate"), _line("mu", outer.mu, "its momentum")]


def _codec_lines(manifest: RunManifest) -> list[str]:
    if manifest.codec_up.name != "sparse":
        choices = [f'    {{ name = "sparse", density = {each.density} }},' for each in manifest.codec_up_choices]
        return ["\n[codec]", "up_choices = [  # for learners whose uplink can't keep up", *choices, "]"]
    return [
        "\n[codec.up]",
        _line("name", "sparse", "also sets the default of outer.eta, and the merge rule of embeddings"),
        _line("density", manifest.codec_up.density, "share of the values sent; learners on slower links lower it"),
        "\n[codec.down]",
        _line("name", "sparse"),
        _line("density", manifest.codec_down.density),
    ]


def _model_lines(model: ModelSpec) -> list[str]:
    if model.factory is not None:
        return ["\n[model]", _line("factory", model.factory, "importable, or in the current folder, on every peer")]
    if model.pretrained is None:
        return ["\n[model.config]", *(_line(key, value) for key, value in (model.config or {}).items())]
    return [
        "\n[model]",
        _line("pretrained", model.pretrained),
        _line("revision", model.revision),
        _line("architecture", model.architecture, "its class in transformers"),
        _line("labels", model.labels or None),
        _line("from_scratch", model.from_scratch or None, "random weights"),
        _line("continues_pretraining", model.continues_pretraining or None, "fits its fleet like a run from scratch"),
        *(_lora_lines(model.lora) if model.lora else ()),
    ]


def _lora_lines(lora: LoraSpec) -> list[str]:
    return [
        "\n[model.lora]",
        _line("rank", lora.rank, "traffic grows in proportion"),
        _line("alpha", lora.alpha, "adapters are scaled by alpha / rank"),
        _line("dropout", lora.dropout),
        _line("target_modules", lora.target_modules, 'such as ["q_proj", "v_proj"]; empty: all linear layers'),
        _line("token_ids", lora.token_ids or None, "their embeddings are trained too"),
        _line("adapter", lora.adapter, "the run begins with its weights"),
        _line("adapter_revision", lora.adapter_revision),
    ]


def _line(key: str, value: object, comment: str = "") -> str:
    """Return a TOML line for a scalar, or nothing for None."""
    if value is None:
        return ""
    text = f"{key} = " + (
        f"{value:_}" if key == "tokens" else json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    )
    return f"{text:<24}  # {comment}" if comment else text
