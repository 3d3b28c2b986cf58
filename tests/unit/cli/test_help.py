"""Help says all that it has to say, as wide as the terminal is."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer
from typer.testing import CliRunner

from geo_diloco.cli import app as cli
from geo_diloco.cli.help import EXAMPLES, SECTIONS, SHORT
from geo_diloco.common.machine_settings import SETTINGS, flag_of

FOR_MAINTAINERS = ["join --pace"]
CHILD_PROCESSES = ["bench star-learner"]


def help_of(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, *arguments: str) -> str:
    monkeypatch.setattr(sys, "argv", ["geo-diloco", *arguments, "--help"])
    with pytest.raises(SystemExit):
        cli.main()
    return capsys.readouterr().out


def test_help_says_of_each_command_the_whole_first_sentence(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for group, last in (
        ((), "transformers' from_pretrained."),
        (("simulate",), "or for your own machines."),
    ):
        commands = " ".join(help_of(capsys, monkeypatch, *group).partition("Options:")[2].split())
        assert "..." not in commands and last in commands


def test_help_takes_the_width_there_is(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    widths = []
    for columns in ("80", "200"):
        monkeypatch.setenv("COLUMNS", columns)
        widths.append(max(map(len, help_of(capsys, monkeypatch, "join").splitlines())))
    assert widths[0] <= 80 < widths[1] <= cli.WIDTH_MAX


def hidden_in(command: Any, path: str = "") -> Iterator[str]:
    """Yield each hidden subcommand and flag below `command`, after the names of the commands that lead to it."""
    yield from (f"{path}{each.opts[0]}" for each in command.params if getattr(each, "hidden", False))
    for name in command.list_commands(None) if hasattr(command, "list_commands") else ():
        below = command.get_command(None, name)
        if below.hidden:
            yield f"{path}{name}"
        elif name != "doctor":  # it lists only some of the flags that it shares with `join`
            yield from hidden_in(below, f"{path}{name} ")


def test_everything_hidden_is_on_the_page_for_maintainers(repository: Path) -> None:
    assert sorted(hidden_in(typer.main.get_command(cli.app))) == sorted(FOR_MAINTAINERS + CHILD_PROCESSES)
    page = (repository / "benchmarks/README.md").read_text("utf-8")
    assert not [each for each in FOR_MAINTAINERS + CHILD_PROCESSES if f"`{each}" not in page]


@pytest.mark.parametrize("tool", FOR_MAINTAINERS + CHILD_PROCESSES)
def test_a_hidden_tool_is_accepted_but_not_listed(
    tool: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    *parent, name = tool.split()
    assert f"\n  {name} " not in help_of(capsys, monkeypatch, *parent)
    value = ["5"] if name == "--pace" else []
    assert "Usage: " in help_of(capsys, monkeypatch, *parent, name, *value)


def test_no_guide_depends_on_a_hidden_tool(repository: Path) -> None:
    pages = [repository / "README.md", *repository.glob("docs/*.md"), *repository.glob("docs/guides/*.md")]
    text = "".join(page.read_text("utf-8") for page in pages)
    text = re.sub(r"bench star .*", "", text)  # it has a --pace of its own
    names = [each.split()[-1] for each in FOR_MAINTAINERS]
    assert not [name for name in names if name in text]


@pytest.mark.parametrize("command", SECTIONS)
def test_each_heading_lists_its_commands_or_flags_once(
    command: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    text = help_of(capsys, monkeypatch, *command.split())
    sections = re.findall(r"^(\w.*):\n((?:  .*\n)+)", text, re.MULTILINE)
    shown = {heading: re.findall(r"^  (\S+)", body, re.MULTILINE) for heading, body in sections}
    shown.pop("Arguments", None)
    assert shown.pop("Example", None) == (["geo-diloco"] if command in EXAMPLES else None)
    assert list(shown) == list({"Options": ""} | SECTIONS[command])
    named = " ".join(SECTIONS[command].values()).split()
    flags = [flag for section in shown.values() for flag in section]
    assert len(flags) == len(set(flags))
    for heading, names in SECTIONS[command].items():
        group = [flag_of(name) for name, setting in SETTINGS.items() if setting.group == heading]
        wanted = names.split() + [flag for flag in group if flag in flags and flag not in named]
        assert (shown[heading][: len(wanted)] if heading == "Options" else shown[heading]) == wanted


def test_the_group_of_every_setting_is_a_heading_of_join() -> None:
    assert {setting.group for setting in SETTINGS.values()} == {"", *SECTIONS["join"]}


@pytest.mark.parametrize("command", SHORT)
def test_the_short_help_fits_a_screen_and_names_the_complete_one(command):
    def shown(flag):
        words = [*command.split(), flag]
        return CliRunner().invoke(cli.app, words, prog_name="geo-diloco", terminal_width=78).stdout.splitlines()

    short = shown("-h")
    assert len(short) <= 40
    assert max(map(len, short)) <= 80
    assert f"{command} --help` lists all" in short[-1]
    assert len(shown("--help")) > len(short)


def commands_in(command, path=""):
    yield path, command
    for name in command.list_commands(None) if hasattr(command, "list_commands") else ():
        yield from commands_in(command.get_command(None, name), f"{path} {name}".strip())


def flags_named(text, path, paths):
    """Yield each flag in the help of the command `path`, with its command. In backticks, another may come first."""
    for number, part in enumerate(" ".join(text.split()).split("`")):
        words = part.removeprefix("geo-diloco ")
        quoted = [each for each in paths if number % 2 and words.startswith(f"{each} ")]
        for flag in re.findall(r"--[a-z][\w-]*", part):
            yield max(quoted, key=len, default=path), flag


def test_help_names_only_flags_that_their_command_has():
    commands = dict(commands_in(typer.main.get_command(cli.app)))
    wrong = []
    for path, command in commands.items():
        texts = [command.help, EXAMPLES.get(path), *(each.help for each in command.params if not each.hidden)]
        for owner, flag in flags_named(" ".join(filter(None, texts)), path, commands):
            if not any(flag in each.opts + each.secondary_opts for each in commands[owner].params):
                wrong.append(f"{path}: {flag}")
    assert not wrong
