"""`geo-diloco export`: writes a run's model as a `save_pretrained` folder."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from geo_diloco.cli import options


def export(
    run_dir: Annotated[
        Path, typer.Argument(metavar="RUN_DIR|INVITE", help="The run's invite, or any peer's folder, running or not.")
    ],
    to: Annotated[Path, typer.Option(help="Folder to write the model to, new or empty.")],
    dtype: Annotated[
        str | None, typer.Option(help="Type of the weights: float32, bfloat16 or float16. [default: float32]")
    ] = None,
    contacts: options.Contacts = None,
) -> None:
    """Write the merged model and its tokenizer as a folder for AutoModelForCausalLM.from_pretrained."""
    from geo_diloco.node import export as export_run

    flags: dict[str, Any] = {"dtype": dtype, "contacts": contacts}
    given = {name: value for name, value in flags.items() if value is not None}
    options.answer(f"wrote {export_run(run_dir, to, **given)}")
