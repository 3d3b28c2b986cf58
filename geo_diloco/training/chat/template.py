"""Choose a run's chat template, and store it where peers and exports find it: beside the tokenizer."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from importlib import resources
from pathlib import Path
from typing import Any

from geo_diloco.errors import DataError

BUILT_IN = ("plain", "chatml")
CHATML_TOKENS = ("<|im_start|>", "<|im_end|>")
TEMPLATE_BYTES_MAX = 1 << 20
_FILES = {"default": "chat_template.jinja", "tool_use": "additional_chat_templates/tool_use.jinja"}
_CHOICES = '"plain", "chatml" or a Jinja file'


def install_template(name: str | None, folder: Path, tokenizer: Any, note: Callable[[str], None]) -> str | None:
    """Write the template `name` into a tokenizer's folder. Return its name, or None for the tokenizer's own."""
    if name is None and (folder / _FILES["default"]).exists():
        return None
    if name is None:
        name = BUILT_IN[0]
        note(
            f'the tokenizer has no chat template, so the run and its export use "plain" (User: ... Assistant: ...); '
            f"data.chat.template (--chat-template) takes {_CHOICES}"
        )
    text = _template_text(name, tokenizer)
    shutil.rmtree((folder / _FILES["tool_use"]).parent, ignore_errors=True)
    (folder / _FILES["default"]).write_bytes(text.encode())
    return name


def chosen_templates(name: str | None, folder: Path, tokenizer: Any) -> dict[str, str]:
    """Return what `read_templates` will once the template `name` is installed."""
    if name is None and (folder / _FILES["default"]).exists():
        return read_templates(folder)
    return {"default": _template_text(name or BUILT_IN[0], tokenizer)}


def add_template_tokens(name: str | None, tokenizer: Any) -> list[str]:
    """Add the special tokens of a built-in template that the tokenizer lacks, and return them."""
    missing = [each for each in CHATML_TOKENS if name == "chatml" and each not in tokenizer.get_added_vocab()]
    tokenizer.add_tokens(missing, special_tokens=True)
    return missing


def _template_text(name: str, tokenizer: Any) -> str:
    if name == "plain" and tokenizer.eos_token is None:
        raise DataError('the template "plain" needs an end-of-text token; set data.chat.template to a Jinja file')
    if name in BUILT_IN:
        return resources.files(__package__).joinpath(f"templates/{name}.jinja").read_text("utf-8")
    return _read(Path(os.path.expanduser(name)), f"set data.chat.template to {_CHOICES}")


def read_templates(folder: Path) -> dict[str, str]:
    """Return the default template, and the one for conversations with tools if there is one."""
    present = {key: folder / name for key, name in _FILES.items() if key == "default" or (folder / name).exists()}
    return {key: _read(path, "tell the run's owner") for key, path in present.items()}


def _read(path: Path, remedy: str) -> str:
    try:
        with path.open("rb") as file:
            data = file.read(TEMPLATE_BYTES_MAX + 1)
        if len(data) > TEMPLATE_BYTES_MAX:
            raise ValueError(f"larger than {TEMPLATE_BYTES_MAX >> 20} MiB")
        return data.decode("utf-8-sig")
    except (OSError, ValueError) as error:
        raise DataError(f"chat template {path}: {getattr(error, 'strerror', None) or error}; {remedy}") from error
