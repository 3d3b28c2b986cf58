"""Found a run from `init --script` in this process."""

from contextlib import contextmanager
from dataclasses import replace

from typer.testing import CliRunner

import geo_diloco
from geo_diloco.cli.app import app
from geo_diloco.manifest import SCRIPT_SHARES, AdaptiveSpec, DataSpec, OuterSpec, ScriptSpec
from tests.support.chats import save_chat_model
from tests.support.threaded_peers import tiny_manifest


def script_manifest():
    tiny = tiny_manifest(script=ScriptSpec(maximize="reward"), outer=OuterSpec(eta=1.0, mu=0.0))
    return replace(
        tiny,
        data=DataSpec(own="script", leased_shares=SCRIPT_SHARES, sequence_length=2, batch_size=1),
        sync=replace(tiny.sync, merge="mean"),
        adaptive=AdaptiveSpec(interval_steps=4, eta=1.0, mu=0.0),
    )


def command(*arguments):
    result = CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


@contextmanager
def script_run(root, *flags):
    if not (root / "base").exists():
        save_chat_model(root / "base")
    summary = command("init", root / "run.toml", "--model", root / "base", "--script", *flags)
    (root / "init.txt").write_text(summary)
    with start(root / "run.toml", root / "founder") as founder:
        yield str(founder.invite)


def start(manifest, folder, **settings):
    return geo_diloco.found(geo_diloco.load_manifest(manifest), run_dir=folder, port=0, **settings)


def train_in(invite, trainer, own_data=False, **settings):
    """Run the two lines and `train`, and return the peer's log."""
    peer = geo_diloco.join(invite, **settings)
    peer.attach_trainer(trainer, own_data=own_data)
    trainer.train()
    return (peer.run_dir / "log.jsonl").read_text()
