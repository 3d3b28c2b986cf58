"""Find the special tokens of a run's chat template that its base model never learned."""

from __future__ import annotations

import json
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from geo_diloco.data.chat.encoder import ChatEncoder, Skipped
from geo_diloco.data.chat.packing import TOKEN
from geo_diloco.data.chat.template import chosen_templates
from geo_diloco.data.tokenizer_files import load_tokenizer
from geo_diloco.manifest import ChatSpec, DataSpec
from geo_diloco.models.initial_folder import GENERATION_CONFIG
from geo_diloco.models.vocabulary import untrained_tokens

_TURNS = (
    ("user", "What is the capital of France?"),
    ("assistant", "The capital of France is Paris."),
    ("user", "Thank you."),
    ("assistant", "You are welcome!"),
)


def untrained_template_tokens(model: Any, spec: DataSpec, folder: Path, *, runs_model: bool = True) -> dict[int, str]:
    """Return the tokens by id. `folder` holds the run's tokenizer. Raises DataError.

    Without `runs_model`, the model is taken to know the template if it was published to stop where an answer ends.
    """
    tokenizer, chat = load_tokenizer(folder), spec.chat or ChatSpec()
    templates = chosen_templates(chat.template, folder, tokenizer)
    config = model.config.get_text_config()
    conversation = json.dumps({"messages": [{"role": role, "content": text} for role, text in _TURNS]}).encode()
    with closing(ChatEncoder(tokenizer, templates, replace(spec, chat=chat), vocabulary=config.vocab_size)) as encoder:
        examples = list(encoder.examples([conversation], 1024, Skipped()))
        end = encoder.end_of_turn
    example = (examples[0] & TOKEN).tolist() if examples else []
    added = tokenizer.added_tokens_decoder
    markers = {index for index, token in added.items() if token.content.strip() and index < config.vocab_size}
    special = {each for each in markers if each in example[1:] or added[each].content in templates["default"]}
    limit = getattr(config, "max_position_embeddings", None)
    is_own_end = chat.template is None or end == tokenizer.eos_token_id
    seems_known = end not in special or (is_own_end and end in _stop_tokens(config, folder.parent))
    found = special
    if special and (runs_model or seems_known):
        found = untrained_tokens(model, example[:limit], sorted(special), end if runs_model else None)
    return {each: added[each].content for each in sorted(found)}


def _stop_tokens(config: Any, assets: Path) -> list[object]:
    stops = getattr(config, "eos_token_id", None)
    with suppress(OSError, ValueError, KeyError, TypeError):
        stops = json.loads((assets / GENERATION_CONFIG).read_bytes())["eos_token_id"]
    return stops if isinstance(stops, list) else [stops]
