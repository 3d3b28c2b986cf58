"""Have llama.cpp and Ollama ask a converted model as it was trained."""

from __future__ import annotations

import json
from pathlib import Path

from geo_diloco.data.chat.prompting import Prompting
from geo_diloco.models.gguf.converter import GGUF_FILE
from geo_diloco.models.modelfile import WITHOUT_WEIGHTS, decoding_lines, why_no_tools

SYSTEM_FILE = "system.txt"
"""A file carries any text through any shell, and keeps the command short."""


def prepare_launch(folder: Path) -> list[str]:
    """Add the files that the programs need to an export, and return llama.cpp's command. Raises OSError."""
    prompting = _prompting_of(folder)
    path = folder / "Modelfile"
    settings = path.read_bytes().decode() if path.exists() else _bare_settings(folder, prompting)
    path.write_bytes(f"FROM ./{GGUF_FILE}\n{settings.removeprefix(WITHOUT_WEIGHTS)}".encode())
    model = ["--model", str(folder / GGUF_FILE)]
    if not _has_template(folder):
        return ["llama-completion", *model, "--predict", "100", "--prompt", "Once upon a time"]
    command = ["llama-cli", *model, "--jinja", "--temp", "0"]
    if prompting.enable_thinking is not None:
        command += ["--reasoning", "on" if prompting.enable_thinking else "off"]
    if prompting.system:
        (folder / SYSTEM_FILE).write_bytes(f"{prompting.system}\n".encode())  # llama.cpp drops one final line break
        command += ["--system-prompt-file", str(folder / SYSTEM_FILE)]
    return command


def why_ollama_lacks_tools(folder: Path) -> str:
    return why_no_tools(folder, _prompting_of(folder))


def _prompting_of(folder: Path) -> Prompting:
    return Prompting.of_facts(json.loads((folder / "geo_diloco.json").read_bytes()))


def _bare_settings(folder: Path, prompting: Prompting) -> str:
    """Return the lines of a Modelfile that leaves the template to the GGUF file. Its strings have no escapes."""
    system = prompting.system
    visible = "".join(filter(str.isprintable, system or ""))  # Ollama drops the other characters before it parses
    can_be_quoted = visible and '"""' not in visible
    lines = [f'SYSTEM """{system}"""'] if can_be_quoted else []
    lines += decoding_lines(prompting) if _has_template(folder) else []
    return "".join(f"{each}\n" for each in lines)


def _has_template(folder: Path) -> bool:
    config = folder / "tokenizer_config.json"
    is_in_config = config.exists() and bool(json.loads(config.read_bytes()).get("chat_template"))
    return is_in_config or any(folder.glob("chat_template.*"))
