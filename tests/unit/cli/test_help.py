"""Help says all that it has to say, as wide as the terminal is."""

from __future__ import annotations

import re
import sys

import pytest

from geo_diloco.cli import app as cli
from geo_diloco.cli.help import EXAMPLES, SECTIONS
from geo_diloco.common.machine_settings import SETTINGS, flag_of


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


def test_help_does_not_show_commands_that_are_for_other_commands(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    said = help_of(capsys, monkeypatch, "bench")
    assert "  syncer " in said and "crowd-learners" not in said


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
