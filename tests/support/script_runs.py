"""Found a run from `init --script` in this process."""

from contextlib import contextmanager

from typer.testing import CliRunner

import geo_diloco
from geo_diloco.cli.app import app
from tests.support.chats import save_chat_model


def command(*arguments):
    result = CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


@contextmanager
def script_run(root, *flags):
    if not (root / "base").exists():
        save_chat_model(root / "base")
    command("init", root / "run.toml", "--model", root / "base", "--script", *flags)
    with geo_diloco.found(geo_diloco.load_manifest(root / "run.toml"), run_dir=root / "founder", port=0) as founder:
        yield str(founder.invite)
