"""Lay out `--help` under headings, with everyday commands and flags first. `-h` shows only the commonest.

Help is plain text because importing rich would take most of its time.
"""

from __future__ import annotations

from typing import Any

from typer.core import TyperCommand, TyperGroup

_SERVING = {
    "Network": "--relay --announce",
    "Bandwidth": "",
    "Monitoring": "--dashboard --dashboard-listen",
    "Backups": "",
}
_DATA_AND_FLEET = {
    "Describe the rows": "--prompt --answer --system --text --each --best --answer-if --keep-rows --ignore-field",
    "Instruction data": "--messages-field --prompt-field --answer-field --chat-template --train-on",
    "Fleet and links": "--learners --syncer-link --uplink --step-seconds",
    "Data format": "--text-field --encoding --token-dtype --end-token --special-tokens",
}
SECTIONS = {
    "": {
        "Everyday commands": "finetune chat evaluate group join relay runs demo",
        "Set up a run step by step": "init preview start status dashboard doctor install-torch export",
        "Control a peer on this machine": "pause resume leave",
        "Manage a run": "amend finish extend remove handover snapshots rollback reform restore bootstrap tensorboard",
        "Decide who takes part": "invite revoke pardon rotate-token access",
        "Simulate, measure and verify": "simulate bench replay",
    },
    "finetune": {
        "Training": "--lora --lora-rank --epochs --learning-rate --sequence-length --test-data "
        "--from-scratch --revision",
        **_DATA_AND_FLEET,
        "Sharing this machine": "--max-up",
        "Memory and speed": "",
    },
    "init": {
        "Other beginnings": "--from --factory --own-data --tokenizer",
        "Your own trainer": "--script --maximize --minimize --labels",
        "Training": "--epochs --tokens --learning-rate --sequence-length --test-data --choices",
        **_DATA_AND_FLEET,
        "Fleet and links": f"{_DATA_AND_FLEET['Fleet and links']} --gpus",
    },
    "evaluate": {
        "Describe the rows, as for `finetune`": _DATA_AND_FLEET["Describe the rows"].replace(" --text", ""),
        "Data format": "--messages-field --prompt-field --answer-field --encoding",
    },
    "start": {
        "Options": "--group --detach --run-dir --data-dir --device --threads --config",
        **_SERVING,
        "Sharing this machine": "",
        "Advanced": "--keep-contributions --keep-history --resource-check",
    },
    "join": {"Sharing this machine": "", "Memory and speed": "", "Data": "", **_SERVING, "Advanced": ""},
    "bench star": {
        "Links": "--rate --rtt --slow-one --mirrors --congestion",
        "Run settings": "--quorum --fragments --interval --choices",
    },
    "simulate train": {
        "Machines and links": "--speeds --step-ms --up --down --delay-ms --add-at --faults --lockstep",
        "Output": "--speedup --out --plot --json",
    },
    "simulate goodput": {
        "Your own machines": "--fleet --from-tape --hold-out",
        "Failure model": "--mtbi-days --slice-chips --downscale-s --upscale-s --return-s --lost-s --step-spread",
        "Bandwidth estimate": "--bandwidth --params --step-s --sites --interval --codec --utilisation",
        "Fault plans": "--write-plan --plan-seconds --plan-scale",
    },
}
"""For each command, the headings of its help and the subcommands or flags that come first under each.

Machine settings follow under the heading of their group. Everything else is shown first, under "Options" or "Commands".
"""

SHORT = {
    "": "finetune chat evaluate group join relay init start status export runs doctor demo",
    "finetune": "--group --to --gguf --prompt --answer --system --epochs --lora-rank --device",
    "init": "--model --size --data --device --lora --from-scratch --public --prompt --answer --epochs --force",
    "start": "--group --detach --run-dir --relay --host --port --announce --bootstrap --backup --dashboard",
    "join": "--name --device --volunteer --hours --at-login --max-memory --max-disk --max-up --parallel --announce",
    "doctor": "--device --announce --relay --strict --json",
    "evaluate": "--predictions --compare --json --max-tokens --device --prompt --answer --system",
    "bench star": "--learners --parameters --rate --rtt --pace --seconds --json",
    "simulate train": "--arm --model --learners --speeds --up --down --tokens --faults --plot --json",
    "simulate goodput": "--chips --learners --quorum --days --fleet --from-tape --plot --json",
}
"""The subcommands or flags that `-h` shows. For other commands, it is the same as `--help`."""
_WANTS_SHORT = f"{__name__}.wants_short"

EXAMPLES = {
    "demo": "--minutes 1 --dashboard",
    "finetune": "HuggingFaceTB/SmolLM2-135M-Instruct chats.jsonl --to tuned",
    "group create": "lab --relay relay://...",
    "group trust": "lab ada bob",
    "relay": "relay.example.org",
    "init": "--model HuggingFaceTB/SmolLM2-135M --lora --data chats.jsonl",
    "preview": "run.toml",
    "start": "run.toml --host 0.0.0.0 --announce trainer.example.org",
    "join": "invite.txt --volunteer",
    "status": "my-run --watch",
    "dashboard": "my-run",
    "doctor": "invite.txt",
    "export": "my-run --to my-model",
    "chat": "my-model --compare",
    "evaluate": "my-model test.csv --predictions answers.csv",
    "amend": "my-run --set learning_rate=1e-4 --set interval_steps=48",
    "finish": "my-run --wait",
    "extend": "my-run --set tokens=20000000",
    "remove": "my-run",
}
"""The arguments of each command's example."""


class SectionedGroup(TyperGroup):
    """List subcommands by section, each with its whole first sentence."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        ctx.meta[_WANTS_SHORT] = "--help" not in args
        return super().parse_args(ctx, args)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        commands = {name: self.get_command(ctx, name) for name in self.list_commands(ctx)}
        rows = {
            name: (name, each.get_short_help_str(len(each.help or "") + 1))
            for name, each in commands.items()
            if each and not each.hidden
        }
        if _is_short(ctx):
            _write_short(ctx, formatter, rows, "Commands")
            return
        _write_sections(formatter, rows, "Commands", _sections(ctx), {})


class SectionedCommand(TyperCommand):
    """Show an example, and list flags by section."""

    def format_help_text(self, ctx: Any, formatter: Any) -> None:
        if not _is_short(ctx):
            super().format_help_text(ctx, formatter)
            return
        formatter.write_paragraph()
        with formatter.indentation():
            formatter.write_text((self.help or "").partition("\n\n")[0])

    def format_options(self, ctx: Any, formatter: Any) -> None:
        if (name := _command_name(ctx)) in EXAMPLES:
            with formatter.section("Example"):
                formatter.write(f"  geo-diloco {name} {EXAMPLES[name]}\n")
        rows = {each.opts[0]: row for each in self.get_params(ctx) if (row := each.get_help_record(ctx))}
        arguments = {name: rows.pop(name) for name in list(rows) if not name.startswith("-")}
        _write_sections(formatter, arguments, "Arguments", {}, {})
        if _is_short(ctx):
            _write_short(ctx, formatter, rows, "Options")
            return
        groups = {each.opts[0]: getattr(each, "rich_help_panel", "") for each in self.params}
        _write_sections(formatter, rows, "Options", _sections(ctx), groups)


def _is_short(ctx: Any) -> bool:
    return bool(ctx.meta.get(_WANTS_SHORT)) and _command_name(ctx) in SHORT


def _write_short(ctx: Any, formatter: Any, rows: dict[str, tuple[str, str]], heading: str) -> None:
    with formatter.section(heading):
        formatter.write_dl([rows[name] for name in SHORT[_command_name(ctx)].split()])
    formatter.write_paragraph()
    formatter.write_text(f"`{ctx.command_path} --help` lists all {heading.lower()}.")


def _sections(ctx: Any) -> dict[str, str]:
    return SECTIONS.get(_command_name(ctx), {})


def _command_name(ctx: Any) -> str:
    return str(ctx.command_path.removeprefix(ctx.find_root().command_path).strip())


def _write_sections(
    formatter: Any, rows: dict[str, tuple[str, str]], default: str, sections: dict[str, str], groups: dict[str, str]
) -> None:
    headings = {default: ""} | sections
    listed = {heading: [rows.pop(name) for name in names.split()] for heading, names in headings.items()}
    for name, row in rows.items():
        group = groups.get(name, default)
        listed[group if group in listed else default].append(row)
    for heading, section in listed.items():
        if section:
            with formatter.section(heading):
                formatter.write_dl(section)
