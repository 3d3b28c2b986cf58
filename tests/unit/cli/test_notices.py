"""Waiting and downloading leave no lines on the terminal."""

import io
import sys

from rich.console import Console
from rich.live import Live

from geo_diloco.cli.monitor import notices
from geo_diloco.models import hub


class Terminal(io.StringIO):
    def isatty(self):
        return True

    def lines(self):
        shown = []
        for line in self.getvalue().split("\n"):
            shown.append("")
            for part in line.split("\r"):
                shown[-1] = (part + shown[-1][len(part) :]).rstrip()
        return shown


def test_a_notice_is_redrawn_in_place_and_yields_to_other_output(monkeypatch):
    terminal = Terminal()
    monkeypatch.setattr(sys, "stderr", terminal)
    monkeypatch.setattr(notices, "SILENCE_S", 0)
    line = notices._PassingLine()
    line.show("still loading (1 s)")
    line.show("still loading (2 s)")
    assert terminal.lines() == ["still loading (2 s)"]
    terminal.write("Go on?")
    line.show("still loading (3 s)")
    assert terminal.lines() == ["Go on?"]
    terminal.write("\n")
    line.show("still loading (4 s)")
    assert terminal.lines() == ["Go on?", "still loading (4 s)"]
    line.close()
    line.show("still loading (5 s)")
    assert terminal.lines() == ["Go on?", ""]


def test_a_download_keeps_to_one_line_below_a_live_view(monkeypatch):
    terminal = Terminal()
    monkeypatch.setattr(sys, "stderr", terminal)
    with Live("loading", console=Console(file=terminal, force_terminal=True), auto_refresh=False):
        with hub._download_bar()(total=10, mininterval=0) as bar:
            for _ in range(10):
                bar.update()
        written = terminal.getvalue()
    assert "50%" in written
    assert written.count("\n") == written.count("\x1b[A")  # the cursor goes up as often as down
