"""Every flag that a message names exists on the command that the message is for."""

import ast
import re

import pytest
import typer

from geo_diloco.cli.app import app

FLAG = re.compile(r"(?<![\w-])--[a-z][a-z-]*[a-z]")
OF_OTHER_PROGRAMS = {"--force-reinstall", "--hash", "--max-restarts", "--nproc-per-node"}
SERVING = ("attended", "crew", "group_run", "pending", "progress", "report", "result", "run", "succession")
OF_FINETUNE = (
    "planning/recipes/",
    "models/gguf/",
    "node/resources/",
    *(f"serving/{name}.py" for name in SERVING),
    "cli/finetune.py",
)
"""`finetune` prints the messages of these, beside other commands. It has the fewest flags of those."""
PIP_OPTIONS = "node/machine/torch_builds.py"


@pytest.fixture(scope="module")
def flags():
    found = {}

    def visit(name, command):
        found[name] = {
            "--help",
            *(each for option in command.params for each in (*option.opts, *option.secondary_opts)),
        }
        for inner in command.list_commands(None) if hasattr(command, "list_commands") else ():
            visit(f"{name} {inner}".strip(), command.get_command(None, inner))

    visit("", typer.main.get_command(app))
    return found


def messages(source):
    """Yield each text of several words, with a gap for each of its values. Docstrings are no messages."""
    skipped = {id(each.value) for each in source.nodes if isinstance(each, ast.Expr)}
    skipped |= {id(part) for each in source.nodes if isinstance(each, ast.JoinedStr) for part in each.values}
    for node in (each for each in source.nodes if id(each) not in skipped):
        parts = node.values if isinstance(node, ast.JoinedStr) else [node]
        text = "".join(each.value if isinstance(getattr(each, "value", None), str) else "X" for each in parts)
        if isinstance(node, ast.JoinedStr | ast.Constant) and " " in text and "--" in text:
            yield text


def named_commands(text, flags):
    """Yield each command that a text quotes, with its words."""
    for found in re.finditer(r"(?:`(?:geo-diloco )?|geo-diloco )([a-z-]+)( [a-z]+)?", text):
        name = found[1] + found[2] if found[2] and found[1] + found[2] in flags else found[1]
        if name in flags:
            yield name, re.split(r"[`;\n]|, |\. ", text[found.start(1) :])[0]


def test_a_quoted_command_has_its_flags(sources, flags):
    quoted = [(each, *found) for each in sources for text in messages(each) for found in named_commands(text, flags)]
    assert len(quoted) > 100
    assert not [(source.path, words) for source, name, words in quoted if set(FLAG.findall(words)) - flags[name]]


@pytest.mark.parametrize(
    ("command", "homes"),
    [
        ("finetune", OF_FINETUNE),
        ("evaluate", ("tools/answers/", "cli/evaluate.py")),
        ("chat", ("cli/chat.py", "cli/chat_editor.py", "models/conversation.py")),
        ("status", ("cli/monitor/status.py", "tools/admin/status.py")),
        ("join", ("node/loader/", "learner/loop/", "learner/distributed/", "node/machine/", "groups/member.py")),
        ("init", ("planning/plan.py", "planning/data_keys.py", "planning/request.py", "tools/admin/stages.py")),
    ],
)
def test_a_bare_flag_is_one_of_the_printing_command(sources, flags, command, homes):
    wrong = []
    for source in (each for each in sources if each.path.startswith(homes) and each.path != PIP_OPTIONS):
        for text in messages(source):
            known = OF_OTHER_PROGRAMS.union(flags[command], *(flags[name] for name, _ in named_commands(text, flags)))
            wrong += [(source.path, text) for each in FLAG.findall(text) if each not in known]
    assert not wrong
