"""`--help` is for people in a hurry, and must not load what trains."""

from __future__ import annotations

import subprocess
import sys

COMMANDS = [
    *("", "demo", "bootstrap", "init", "start", "join", "doctor", "status", "handover", "export", "replay", "bench"),
    *("simulate", "simulate train", "simulate goodput"),
]
HEAVY = ("torch", "hivemind", "transformers", "aiohttp", "numpy", "rich.live", "geo_diloco.config")
CODE = f"""
import sys
from geo_diloco.cli.app import main
for command in {COMMANDS!r}:
    sys.argv = ["geo-diloco", *command.split(), "--help"]
    try:
        main()
    except SystemExit as exc:
        assert not exc.code, exc.code
    print("LOADED by", command, [name for name in {HEAVY!r} if name in sys.modules])
"""


def test_help_loads_nothing_heavy() -> None:
    ran = subprocess.run([sys.executable, "-c", CODE], capture_output=True, text=True, check=True)
    loaded = [line for line in ran.stdout.splitlines() if line.startswith("LOADED by")]
    assert loaded == [f"LOADED by {command} []" for command in COMMANDS]


def test_what_only_asks_a_peer_or_adds_up_a_demo_loads_no_torch() -> None:
    asks = "from geo_diloco.node import fetch_status, hand_over; from geo_diloco.cli import admin"
    asks += "; import geo_diloco.cli.monitor.status"
    adds_up = "from geo_diloco.cli.demo import summary; from geo_diloco.runtime.storage.chain import read_entries"
    code = f"import sys; {asks}; {adds_up}; print(*sys.modules)"
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert "aiohttp" in ran.stdout.split()
    assert not {"torch", "numpy", "hivemind", "transformers"} & set(ran.stdout.split())
