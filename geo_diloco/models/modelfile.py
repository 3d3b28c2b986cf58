"""Write a chat model's template, system turn, stop token and decoding as a Modelfile for Ollama."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from geo_diloco.data.chat.prompting import Prompting
from geo_diloco.data.chat.sandbox import Renderer
from geo_diloco.data.chat.template import read_templates
from geo_diloco.data.tokenizer_files import adds_bos, load_tokenizer
from geo_diloco.errors import DataError
from geo_diloco.models.ollama_template import NoToolsError, OllamaTemplate

WITHOUT_WEIGHTS = (
    "# Ollama needs a GGUF file, which `geo-diloco export RUN --to NEW_FOLDER --gguf` writes with a whole Modelfile.\n"
    "# If you convert this folder yourself, name the result here in a FROM line.\n"
)
"""The beginning of a Modelfile, until its folder has a GGUF file."""


def modelfile_text(tokenizer_folder: Path, prompting: Prompting) -> str | None:
    """Return a Modelfile without weights, or None if the template is more than fixed text between the messages.

    Raises DataError.
    """
    tokenizer = load_tokenizer(tokenizer_folder)
    with _translation(tokenizer_folder, tokenizer, prompting) as translation:
        if translation.separators is None:
            return None
        template = translation.plain()
        if prompting.tools or prompting.calls_tools:
            with suppress(NoToolsError):
                template = translation.with_tools()
        ending = translation.separators.ending
    special = {token.content for token in tokenizer.added_tokens_decoder.values() if token.special}
    stops = [each for each in sorted(special) if each in ending and each.isprintable() and '"' not in each]
    lines = [f'TEMPLATE """{template}"""']
    if prompting.system and _can_be_quoted(prompting.system):
        lines.append(f'SYSTEM """{prompting.system}"""')
    lines += [f'PARAMETER stop "{each}"' for each in stops]
    return WITHOUT_WEIGHTS + "\n".join([*lines, *decoding_lines(prompting)]) + "\n"


def decoding_lines(prompting: Prompting) -> list[str]:
    """Short answers are scored greedily, and Ollama would sample them and penalise repeated tokens."""
    return [] if prompting.has_long_answers else ["PARAMETER temperature 0", "PARAMETER repeat_penalty 1"]


def why_no_tools(tokenizer_folder: Path, prompting: Prompting) -> str:
    """Return why Ollama can't use the tools that a model was taught, or "" if it can or there are none."""
    if not (prompting.tools or prompting.calls_tools):
        return ""
    try:
        with _translation(tokenizer_folder, load_tokenizer(tokenizer_folder), prompting) as translation:
            translation.with_tools()
    except (NoToolsError, DataError) as error:
        return str(error)
    return ""


@contextmanager
def _translation(tokenizer_folder: Path, tokenizer: Any, prompting: Prompting) -> Iterator[OllamaTemplate]:
    with closing(Renderer(read_templates(tokenizer_folder), tokenizer.special_tokens_map)) as renderer:
        yield OllamaTemplate(renderer, prompting, tokenizer.bos_token if adds_bos(tokenizer) else "")


def _can_be_quoted(text: str) -> bool:
    """A Modelfile has no escapes, and Ollama drops unprintable characters. Other text stands in the template alone."""
    return '"""' not in text and all(each.isprintable() or each in "\n\t" for each in text)
