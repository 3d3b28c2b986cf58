"""Write a chat model's template, system turn and stop token as a Modelfile for Ollama."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from geo_diloco.training.chat.prompting import Prompting
from geo_diloco.training.chat.sandbox import Renderer
from geo_diloco.training.chat.template import read_templates
from geo_diloco.training.models.tokenizer_files import adds_bos, load_tokenizer

_SYSTEM = ("system", "Rule9")
_TURNS = (("user", "Ask7"), ("assistant", "Say8"), ("user", "Query5"), ("assistant", "Tell6"))


def modelfile_text(tokenizer_folder: Path, prompting: Prompting) -> str | None:
    """Return a Modelfile for `model.gguf`, or None if the template is more than fixed text between the messages.

    It covers a system message and alternating turns, without tools. Raises DataError.
    """
    tokenizer = load_tokenizer(tokenizer_folder)
    renderer = Renderer(read_templates(tokenizer_folder), tokenizer.special_tokens_map)
    try:
        bare = _text_between(renderer, _TURNS)
        with_system = _text_between(renderer, (_SYSTEM, *_TURNS))
    finally:
        renderer.close()
    if bare is None or with_system is None:
        return None
    opening, after_question, after_answer, before_last, ending = bare
    # Only the last answer has a block of reasoning. The prompt ends with an empty one, unless the model fills it.
    if not before_last.startswith(after_question):
        after_question = before_last
    empty_reasoning = "" if prompting.enable_thinking else before_last.removeprefix(after_question)
    if prompting.system:
        opening = with_system[0] + prompting.system + with_system[1]
    bos = tokenizer.bos_token if adds_bos(tokenizer) else ""  # Ollama adds it
    template = (
        f"{{{{ if .System }}}}{_literal(with_system[0].removeprefix(bos))}{{{{ .System }}}}{_literal(with_system[1])}"
        f"{{{{ else }}}}{_literal(opening.removeprefix(bos))}{{{{ end }}}}\n"
        "{{- range .Messages }}\n"
        f'{{{{- if eq .Role "user" }}}}{{{{ .Content }}}}{_literal(after_question.rstrip(" "))}\n'
        f'{{{{- else if eq .Role "assistant" }}}}{_literal(" " * after_question.endswith(" "))}{{{{ .Content }}}}'
        f"{_literal(after_answer)}{{{{ end }}}}\n"
        f"{{{{- end }}}}{_literal(empty_reasoning)}"
    )
    special = {token.content for token in tokenizer.added_tokens_decoder.values() if token.special}
    stops = [each for each in sorted(special) if each in ending and each.isprintable() and '"' not in each]
    lines = ["FROM ./model.gguf", f'TEMPLATE """{template}"""']
    if prompting.system and _can_be_quoted(prompting.system):
        lines.append(f'SYSTEM """{prompting.system}"""')
    lines += [f'PARAMETER stop "{each}"' for each in stops]
    return "\n".join(lines) + "\n"


def _can_be_quoted(text: str) -> bool:
    """A Modelfile has no escapes, and Ollama drops unprintable characters. Other text stands in the template alone."""
    return '"""' not in text and all(each.isprintable() or each in "\n\t" for each in text)


def _text_between(renderer: Renderer, turns: Sequence[tuple[str, str]]) -> list[str] | None:
    """Return the text before each message, and after the last."""
    messages = [{"role": role, "content": content} for role, content in turns]
    rest = renderer.render([json.dumps({"messages": messages}).encode()])[0].get("text", "")
    pieces = []
    for _, content in turns:
        if rest.count(content) != 1:
            return None
        piece, _, rest = rest.partition(content)
        pieces.append(piece)
    return [*pieces, rest]


def _literal(text: str) -> str:
    """Return an action of a Go template that prints this text. No text can end the action or the Modelfile's string."""
    escaped = json.dumps(text, ensure_ascii=False)[1:-1].replace('\\"', "\\u0022")
    escaped = "".join(each if each.isprintable() else f"\\U{ord(each):08x}" for each in escaped)
    return f'{{{{ "{escaped}" }}}}' if text else ""
