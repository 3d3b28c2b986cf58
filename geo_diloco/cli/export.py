"""Commands for a run's stored weights: `export`, `snapshots` and `rollback`."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any

import typer

from geo_diloco.cli import options
from geo_diloco.cli.admin import OwnerKey
from geo_diloco.cli.gguf import GgufType, add_gguf, converter_for
from geo_diloco.cli.monitor.notices import keep_talking
from geo_diloco.cli.runs import SERVERS, locate
from geo_diloco.common.observability import size_text
from geo_diloco.runtime.wire.invite_source import FROM_ENVIRONMENT

ServingFolder = Annotated[Path | None, typer.Argument(help="The run's name, or the folder of a founder or standby.")]


def export(
    run_dir: Annotated[
        Path, typer.Argument(metavar="[RUN]", help="The run's name or invite, or any peer's folder, running or not.")
    ] = Path(FROM_ENVIRONMENT),
    *,
    to: Annotated[Path, typer.Option(help="Folder to write the model to, new or empty.")],
    dtype: Annotated[
        str | None, typer.Option(help="Type of the weights: float32, bfloat16 or float16. [default: float32]")
    ] = None,
    contacts: options.Contacts = None,
    snapshot: Annotated[
        str | None, typer.Option(metavar="best|N", help="A snapshot from `snapshots`. [default: the newest model]")
    ] = None,
    merge: Annotated[
        bool, typer.Option("--merge", help="LoRA runs: write a full model instead of the adapter.")
    ] = False,
    adapter_scale: Annotated[
        float | None, typer.Option(help="LoRA runs: weaken the adapter, e.g. to 0.5, if the model forgot. [default: 1]")
    ] = None,
    show_rows: Annotated[
        bool, typer.Option("--show-rows", help="Let the model card show held-out rows, even of a private run.")
    ] = False,
    gguf: GgufType = None,
) -> None:
    """Write the merged model and its tokenizer as a folder for transformers' from_pretrained."""
    source = locate(run_dir, newest=True) if snapshot is None else locate(run_dir, SERVERS)
    converter = converter_for(gguf)
    merge = merge or converter is not None
    flags: dict[str, Any] = {"dtype": dtype, "contacts": contacts, "snapshot": snapshot, "merge": merge or None}
    flags |= {"show_rows": show_rows or None, "adapter_scale": adapter_scale}
    given = {name: value for name, value in flags.items() if value is not None}
    with keep_talking("exporting"):
        from geo_diloco.node import export as export_run

        written = export_run(Path(source), to, **given)
    options.answer(f"wrote {written}")
    if converter is not None:
        add_gguf(converter, to, "repeat this command with another --to")


def snapshots(
    run_dir: ServingFolder = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print a JSON list.")] = False,
    keep: Annotated[
        bool, typer.Option("--keep", help="Make every server keep the current weights for good (owner only).")
    ] = False,
    delete: Annotated[int | None, typer.Option(metavar="N", help="Delete a kept snapshot from this server.")] = None,
    key: OwnerKey = None,
    yes: options.NeedlessYes = False,
) -> None:
    """List the best, periodic and kept snapshots of a founder or standby.

    To keep one every billion tokens, use `amend --set keep_every=1B`.
    """
    from geo_diloco.tools.admin.snapshots import delete_snapshot, keep_snapshot, list_snapshots

    folder = Path(locate(run_dir, SERVERS, takes_invite=False))
    if delete is not None:
        options.say(delete_snapshot(folder, delete), err=as_json)
    if keep:
        with keep_talking("keeping a snapshot"):
            outcome = keep_snapshot(folder, key=key)
        options.say(outcome, err=as_json)
    found = list_snapshots(folder)
    options.answer(json.dumps(found) if as_json else "\n".join([*_snapshot_lines(found), *_kept_lines(folder, found)]))


def _snapshot_lines(found: list[dict[str, Any]]) -> Iterator[str]:
    is_script_run = found and "reported" in found[0]
    measure = "reported by learners (an estimate, except at the end)" if is_script_run else "held-out loss"
    yield f"snapshot  saved             {measure}" if found else "no snapshots; founders and standbys keep them"
    for each in found:
        saved = time.strftime("%Y-%m-%d %H:%M", time.localtime(each["saved_at"]))
        loss = "not measured" if each["heldout_loss"] is None else f"{each['heldout_loss']:.4f}"
        loss = ", ".join(f"{name} {value:.4f}" for name, value in each.get("reported", {}).items()) or loss
        kept = "" if each["kept_tokens"] is None else f" (kept, at {each['kept_tokens']:,} tokens)"
        yield f"{each['snapshot']:>8}  {saved}  {loss}{' (best)' if each['best'] else ''}{kept}"


def _kept_lines(folder: Path, found: list[dict[str, Any]]) -> Iterator[str]:
    from geo_diloco.tools.admin.snapshots import kept_usage

    has_kept = any(each["kept_tokens"] is not None for each in found)
    if has_kept and (usage := kept_usage(folder)):
        yield f"kept snapshots may take up to {size_text(usage.limit)} on this server"


def rollback(
    run_dir: ServingFolder = None,
    snapshot: Annotated[str, typer.Option(metavar="best|N", help="A snapshot from `snapshots`.")] = "best",
    key: OwnerKey = None,
    yes: options.Yes = False,
    cancel: Annotated[
        bool, typer.Option("--cancel", help="End an interrupted rollback, and continue from the current weights.")
    ] = False,
) -> None:
    """Continue the run from an earlier snapshot (owner only).

    The folder's peer must be running, and becomes the syncer. Learners stay connected and discard their unmerged work.
    """
    from geo_diloco.node import rollback as order

    def confirm(plan: str) -> bool:
        return options.confirm_plan(plan, "Cancel the rollback?" if cancel else "Roll the run back?", yes=yes)

    options.answer(
        order(Path(locate(run_dir, SERVERS, takes_invite=False)), snapshot, key=key, confirm=confirm, cancel=cancel)
    )
