"""Choose a run's chat template, and store it where peers and exports find it: beside the tokenizer."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from contextlib import closing, suppress
from importlib import resources
from pathlib import Path
from typing import Any

from geo_diloco.data.chat.sandbox import Renderer
from geo_diloco.errors import DataError
from geo_diloco.migrations.chat_templates import split_setting

BUILT_IN = ("plain", "chatml")
CHATML_TOKENS = ("<|im_start|>", "<|im_end|>")
TEMPLATE_BYTES_MAX = 1 << 20
NO_THINKING = "{%- set enable_thinking = enable_thinking | default(false) %}\n"
_EXCHANGE = b'{"messages": [{"role": "user", "content": "Ask7"}, {"role": "assistant", "content": "Say8"}]}'
_FILES = {"default": "chat_template.jinja", "tool_use": "additional_chat_templates/tool_use.jinja"}
_CHOICES = '"plain", "chatml" or a Jinja file'


def install_template(name: str | None, folder: Path, tokenizer: Any, note: Callable[[str], None]) -> str | None:
    """Write the template `name` into a tokenizer's folder. Return its name, or None for the tokenizer's own."""
    path = folder / _FILES["default"]
    if name is None and not path.exists():
        name = BUILT_IN[0]
        note(
            f'the tokenizer has no chat template, so the run and its export use "plain" (User: ... Assistant: ...); '
            f"data.chat.template (--chat-template) takes {_CHOICES}"
        )
    if name is not None:
        path.write_bytes(_template_text(name, tokenizer).encode())
        shutil.rmtree((folder / _FILES["tool_use"]).parent, ignore_errors=True)
    template = read_templates(folder)["default"]
    published = _as_published(template)
    if published != template and can_switch_thinking(published, tokenizer, to=False):
        path.write_bytes(published.encode())
    return name


def can_switch_thinking(template: str, tokenizer: Any, *, to: bool) -> bool:
    """Return whether the template takes this value of `enable_thinking`, and keeps the text that is trained."""

    def rendered(**switch: bool) -> object:
        with closing(Renderer({"default": template}, tokenizer.special_tokens_map | switch)) as renderer:
            return renderer.render([_EXCHANGE])[0].get("text")

    with suppress(DataError):  # a template may refuse the value
        return "enable_thinking" in template and rendered() == rendered(enable_thinking=to)
    return False


def exported_template(template: str, *, enable_thinking: bool) -> str:
    """Return a run's template for tools that know nothing of the training, such as `pipeline`."""
    return NO_THINKING * (not enable_thinking) + _as_published(template)


def _as_published(template: str) -> str:
    """Remove the line that a run or an export has added."""
    return split_setting(template)[0].removeprefix(NO_THINKING)


def chosen_templates(name: str | None, folder: Path, tokenizer: Any) -> dict[str, str]:
    """Return the templates that `name` selects, without installing them."""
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
        return built_in_template(name)
    return _read(Path(os.path.expanduser(name)), f"set data.chat.template to {_CHOICES}")


def built_in_template(name: str) -> str:
    return resources.files(__package__).joinpath(f"templates/{name}.jinja").read_text("utf-8")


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
