"""`geo-diloco tensorboard`: follow a run, and log it for TensorBoard or W&B."""

from __future__ import annotations

from contextlib import closing, suppress
from pathlib import Path
from typing import Annotated

import typer

from geo_diloco import system
from geo_diloco.cli import options
from geo_diloco.cli.options import say
from geo_diloco.cli.runs import RunArgument, locate

INTERVAL_S = 10.0


def tensorboard(
    run: RunArgument = None,
    logdir: Annotated[Path, typer.Option(help="Folder for the event files, with a subfolder per run.")] = Path("runs"),
    wandb: Annotated[
        str | None, typer.Option(metavar="[TEAM/]PROJECT", help="Log to this Weights & Biases project instead.")
    ] = None,
    contacts: options.Contacts = None,
) -> None:
    """Log a run's curves and answers for TensorBoard or W&B.

    Follows the run until it is finished or you press Ctrl-C. Needs the tensorboard extra, or the wandb extra.
    """
    import asyncio

    with suppress(KeyboardInterrupt):
        asyncio.run(_follow(locate(run), logdir, wandb, contacts or []))


async def _follow(run: str, logdir: Path, project: str | None, contacts: list[str]) -> None:
    from geo_diloco.common.observability import printable
    from geo_diloco.monitoring.tensorboard import TensorBoardLog, WandbLog
    from geo_diloco.runtime.wire.invite import parse_folder_or_invite
    from geo_diloco.tools.admin.watch import StatusWatcher

    watcher = StatusWatcher(parse_folder_or_invite(run), contacts, interval_s=INTERVAL_S)
    log = TensorBoardLog(logdir) if project is None else WandbLog(project, logdir)
    if project is None:
        say(f"writing logs; view them with\n  tensorboard --logdir {system.quote(str(logdir))}")
    error = ""
    with closing(log):
        async with watcher:
            while True:
                seen = await watcher.next()
                if seen.error and seen.error != error:
                    say(f"warning: {printable(seen.error)}", err=True)
                error = seen.error
                if (status := seen.status) is None:
                    continue
                log.write(status)
                # The syncer measures the last held-out loss and scores after the run ends.
                has_last_loss = not status.curve or status.curve[-1].tokens >= status.tokens_total
                is_complete = has_last_loss and all(commits == status.commits for commits, _ in status.scores[-1:])
                if status.finished and (is_complete or status.from_folder or seen.age_s > 3 * INTERVAL_S):
                    break
    say("the run is finished")
