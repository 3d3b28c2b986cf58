"""`geo-diloco install-torch`: installs the build of torch for this machine's GPU."""

from __future__ import annotations

import typer


def install_torch() -> None:
    """Install the build of torch for this machine's GPU.

    Changes nothing on a Mac, or if no build can use the card with its present driver. `doctor` then says why.
    """
    from geo_diloco.node.machine.torch_builds import build_for_machine, install_build

    tag = build_for_machine()
    if tag is None:
        typer.echo("Keeping the installed torch, because no other build suits this machine better.")
        return
    typer.echo(f"This machine's GPU needs the build {tag} of torch.")
    install_build(tag)
