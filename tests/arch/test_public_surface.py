"""What others build on: public names, commands and their flags. A change here is meant, and goes into CHANGELOG.md."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

import pytest
import typer
from typer.testing import CliRunner

import geo_diloco
import geo_diloco.node
from geo_diloco.cli.app import app

PUBLIC_NAMES = [
    "GeoDilocoError",
    "Invite",
    "Learner",
    "Peer",
    "PeerConfig",
    "RunManifest",
    "fetch_status",
    "found",
    "join",
    "load_manifest",
    "model_factory",
]
NODE_NAMES = [
    *("Founder", "FounderInfo", "Peer", "amend", "export", "extend", "fetch_status", "folder_status", "found"),
    *("hand_over", "join", "list_snapshots", "reform", "replay", "restore", "rollback"),
    *("run_follower", "run_founder", "run_standby"),
]
RELEASED_SETTINGS = {
    *("activation_checkpointing", "allow_private_urls", "announce", "backup", "backup_every", "bootstraps", "compile"),
    *("congestion", "contacts", "data_cache", "data_dir", "device", "dht_announce", "dht_host", "dht_port", "dtype"),
    *("elector", "host", "hours", "keep_contributions", "keep_history", "leave_within", "log_level", "max_disk"),
    *("max_down", "max_memory", "max_up", "metrics", "micro_batch", "mirror", "name", "pace_ms", "parallel"),
    *("pause_on_battery", "port", "port_mapping", "quantize_base", "quota", "relay", "resource_check", "run_dir"),
    *("save_every_s", "threads", "volunteer", "when_idle"),
}
"""Users' files and environments have these keys, and so do the files that `--at-login` has written."""

PEER_FLAGS = [
    *("--dashboard", "--dashboard-listen"),
    *("--backup", "--backup-every", "--metrics"),
    *("--announce", "--bootstrap", "--config", "--dht-host", "--dht-port", "--host", "--log-level", "--port"),
    *("--congestion", "--max-down", "--max-up", "--mirror", "--quota"),
    *("--keep-history", "--leave-within", "--max-disk", "--max-memory", "--port-mapping"),
    *("--relay", "--dht-announce", "--publish", "--public-url"),
]
COMMANDS: dict[str, list[str]] = {
    "chat": ["--compare", "--device", "--max-tokens", "--system"],
    "evaluate": [
        *("--answer", "--answer-field", "--answer-if", "--best", "--compare", "--device", "--each", "--encoding"),
        *("--ignore-field", "--json", "--keep-rows", "--likelihood", "--max-tokens", "--messages-field"),
        *("--predictions", "--prompt", "--prompt-field", "--special-tokens", "--system", "--text", "--token-dtype"),
    ],
    "dashboard": ["--allow-host", "--contact", "--listen"],
    "demo": [
        "--chaos",
        "--dashboard",
        "--dashboard-listen",
        "--json",
        "--learners",
        "--minutes",
        "--plain",
        "--run-dir",
    ],
    "bootstrap": [
        *("--announce", "--host", "--http-port", "--join", "--json", "--max-up", "--port", "--port-mapping"),
        *("--relay", "--state-dir"),
    ],
    "init": [
        "--answer",
        "--answer-field",
        "--answer-if",
        "--best",
        "--chat-template",
        "--choices",
        "--data",
        "--device",
        "--each",
        "--encoding",
        "--end-token",
        "--epochs",
        "--factory",
        "--force",
        "--from",
        "--from-scratch",
        "--gpus",
        "--ignore-field",
        "--keep-rows",
        "--labels",
        "--learners",
        "--learning-rate",
        "--lora",
        "--lora-rank",
        "--maximize",
        "--messages-field",
        "--minimize",
        "--model",
        "--own-data",
        "--private",
        "--prompt",
        "--prompt-field",
        "--public",
        "--revision",
        "--schedule",
        "--script",
        "--sequence-length",
        "--size",
        "--snapshot",
        "--special-tokens",
        "--step-seconds",
        "--syncer-link",
        "--system",
        "--test-data",
        "--text",
        "--text-field",
        "--token-dtype",
        "--tokenizer",
        "--tokens",
        "--train-on",
        "--uplink",
        "--weight",
        "--yes",
    ],
    "preview": ["--json"],
    "start": sorted(
        [
            *PEER_FLAGS,
            "--data-dir",
            "--device",
            "--resource-check",
            "--hide-invite",
            "--group",
            "--detach",
            "--json",
            "--keep-contributions",
            "--run-dir",
            "--threads",
        ]
    ),
    "join": sorted(
        [
            *PEER_FLAGS,
            *("--volunteer", "--hours", "--when-idle", "--pause-on-battery"),
            *("--activation-checkpointing", "--quantize-base", "--compile"),
            "--parallel",
            "--allow-private-urls",
            "--follow-links",
            "--data-cache",
            "--micro-batch",
            "--resource-check",
            "--data-dir",
            "--device",
            "--dtype",
            "--elector",
            "--contact",
            "--keep-contributions",
            *("--no-train", "--name", "--at-login", "--exit-with-run"),
            "--pace",
            "--run-dir",
            "--save-every-s",
            "--threads",
        ]
    ),
    "pause": ["--json", "--wait"],
    "resume": ["--json", "--wait"],
    "leave": ["--json", "--wait"],
    "status": ["--contact", "--json", "--verbose", "--watch"],
    "extend": ["--detach", "--group", "--json", "--set", "--yes"],
    "finish": ["--contact", "--cooldown", "--key", "--wait", "--yes"],
    "install-torch": [],
    "runs": ["--json"],
    "remove": ["--yes"],
    "handover": ["--to"],
    "amend": ["--contact", "--key", "--set", "--wait", "--yes"],
    "reform": ["--contact", "--dry-run", "--electors", "--force", "--key", "--yes"],
    "invite": ["--contact", "--expires", "--json", "--machines", "--name", "--role"],
    "revoke": ["--contact", "--force", "--json"],
    "pardon": ["--contact", "--json"],
    "rotate-token": ["--contact", "--json", "--keep-connected", "--private"],
    "access": ["--contact", "--hide-name", "--json", "--publish", "--roles", "--show-name", "--tls"],
    "export": ["--adapter-scale", "--contact", "--dtype", "--gguf", "--merge", "--show-rows", "--snapshot", "--to"],
    "snapshots": ["--delete", "--json", "--keep", "--key", "--yes"],
    "rollback": ["--cancel", "--key", "--snapshot", "--yes"],
    "restore": ["--force", "--json", "--key", "--run-dir", "--use-revoked"],
    "tensorboard": ["--contact", "--logdir", "--wandb"],
    "replay": ["--json"],
    "relay": ["--json", "--port"],
    "group": [],
    "bench": [],
    "simulate": [],
}
COMMANDS["doctor"] = sorted([*COMMANDS["join"], "--json", "--strict", "--timeout"])
COMMANDS["finetune"] = sorted(
    {
        *COMMANDS["init"],
        "--gguf",
        "--group",
        "--detach",
        "--max-up",
        "--to",
        "--verbose",
        "--config",
        "--name",
        "--threads",
        "--volunteer",
    }.union(["--max-memory", "--dtype", "--micro-batch", "--resource-check"])
    .union(["--activation-checkpointing", "--quantize-base", "--compile"])
    .difference(["--model", "--data", "--force", "--from", "--factory", "--own-data", "--gpus", "--tokens"])
    .difference(["--schedule", "--snapshot", "--public", "--size", "--tokenizer", "--choices"])
    .difference(["--script", "--labels", "--maximize", "--minimize"])
)
GROUP = {
    "create": ["--announce", "--json", "--port", "--port-mapping", "--public", "--public-url", "--publish", "--relay"],
    "members": ["--json"],
    "trust": ["--revoke", "--yes"],
    "remove": ["--json", "--yes"],
    "close": [],
    "leave": ["--yes"],
}
ARGUMENTS = {
    "finetune": "MODEL DATA...",
    "chat": "[MODEL]",
    "evaluate": "MODEL FILE",
    "group create": "NAME",
    "group members": "[NAME]",
    "group trust": "NAME MEMBERS...",
    "group remove": "NAME [MEMBER]",
    "group close": "[NAME]",
    "group leave": "[NAME]",
    "relay": "HOST",
    "init": "[PATH]",
    "preview": "MANIFEST",
    "start": "SOURCE",
    "restore": "URL",
    "replay": "TAPE",
    **dict.fromkeys(["demo", "bootstrap", "install-torch", "runs"], ""),
    **dict.fromkeys(["join", "doctor"], "[INVITE]"),
    **dict.fromkeys(["pause", "resume", "leave", "amend", "finish", "extend"], "[RUN]"),
    **dict.fromkeys(["dashboard", "status", "tensorboard"], "[RUN]"),
    **dict.fromkeys(["remove", "reform"], "RUN"),
    **dict.fromkeys(["handover", "export", "snapshots", "rollback"], "[RUN_DIR]"),
    **dict.fromkeys(["invite", "rotate-token", "access"], "RUN_DIR"),
    **dict.fromkeys(["revoke", "pardon"], "RUN_DIR TARGET"),
}
LEARNER_NEGATIONS = {"--no-volunteer", "--no-activation-checkpointing", "--no-quantize-base", "--no-compile"}
PEER_NEGATIONS = {
    *("--no-resource-check", "--no-port-mapping", "--no-mirror", "--no-keep-contributions", "--no-keep-history"),
}
RELEASED_NEGATIONS = {
    "finetune": {*LEARNER_NEGATIONS, "--no-lora", "--no-resource-check"},
    "start": PEER_NEGATIONS,
    "join": {*LEARNER_NEGATIONS, *PEER_NEGATIONS, "--no-when-idle", "--no-pause-on-battery", "--no-elector"},
    "bootstrap": {"--no-port-mapping"},
    "amend": {"--no-wait"},
    "restore": {"--skip-revoked"},
}
RELEASED_NEGATIONS["doctor"] = RELEASED_NEGATIONS["join"]
SIMULATE_TRAIN = sorted(
    [
        *("--arm", "--model", "--learners", "--speeds", "--step-ms", "--up", "--down", "--delay-ms"),
        *("--tokens", "--seconds", "--seed", "--seeds", "--faults", "--lockstep", "--json"),
        *("--add-at", "--out", "--plot", "--behave", "--speedup"),
    ]
)


def _group() -> Any:
    return typer.main.get_command(app)


def test_public_names_are_these() -> None:
    assert geo_diloco.__all__ == PUBLIC_NAMES
    assert geo_diloco.node.__all__ == NODE_NAMES


def test_every_released_setting_is_still_there() -> None:
    assert geo_diloco.PeerConfig.model_fields.keys() >= RELEASED_SETTINGS


@pytest.mark.parametrize("name", PUBLIC_NAMES)
def test_every_public_name_is_there_and_documented(name: str) -> None:
    assert getattr(geo_diloco, name).__doc__


def test_a_name_that_is_not_public_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="no attribute 'leader'"):
        _ = geo_diloco.leader


def test_importing_the_package_costs_no_heavy_library() -> None:
    code = "import sys, json, geo_diloco; print(json.dumps(sorted(sys.modules)))"
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    loaded = set(json.loads(ran.stdout))
    assert not loaded & {"torch", "hivemind", "transformers", "pydantic", "aiohttp", "numpy", "typer"}


def test_commands_are_these() -> None:
    assert sorted(_group().list_commands(None)) == sorted(COMMANDS)


def _flags(command: Any) -> list[str]:
    options = [option for parameter in command.params for option in parameter.opts]
    return sorted(option for option in options if option.startswith("--") and option != "--help")


@pytest.mark.parametrize("command", [name for name in COMMANDS if name not in ("bench", "simulate")])
def test_flags_of_each_command_are_these(command: str) -> None:
    assert _flags(_group().get_command(None, command)) == COMMANDS[command]


def test_flags_of_simulate_train_are_these() -> None:
    assert _flags(_group().get_command(None, "simulate").get_command(None, "train")) == SIMULATE_TRAIN


def test_the_commands_of_a_group_are_these() -> None:
    commands = _group().get_command(None, "group").commands
    assert {name: _flags(each) for name, each in commands.items()} == GROUP


def _arguments(command: Any) -> str:
    words = []
    for each in command.params:
        if each.param_type_name == "argument":
            word = each.name.upper() + "..." * (each.nargs == -1)
            words.append(word if each.required else f"[{word}]")
    return " ".join(words)


def test_the_arguments_of_each_command_are_these() -> None:
    commands = {name: _group().get_command(None, name) for name in COMMANDS if name not in ("bench", "simulate")}
    commands |= {f"group {name}": each for name, each in commands.pop("group").commands.items()}
    assert {name: _arguments(each) for name, each in commands.items()} == ARGUMENTS


@pytest.mark.parametrize("command", RELEASED_NEGATIONS)
def test_every_released_negation_of_a_flag_is_still_there(command: str) -> None:
    parameters = _group().get_command(None, command).params
    assert {option for each in parameters for option in each.secondary_opts} >= RELEASED_NEGATIONS[command]


@pytest.mark.parametrize("command", list(COMMANDS))
def test_every_command_explains_itself(command: str) -> None:
    result = CliRunner().invoke(app, [command, "--help"])
    assert result.exit_code == 0, result.output
    assert f"geo-diloco {command}" in result.output or "Usage: root" in result.output


def test_help_lists_every_command() -> None:
    result = CliRunner().invoke(app, ["--help"])
    assert result.exit_code == 0
    for command in COMMANDS:
        assert f"  {command} " in result.output
