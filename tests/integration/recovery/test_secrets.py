"""A private run's secrets stay out of its files, its output and its processes' command lines."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import psutil
import pytest

import geo_diloco
from geo_diloco.demo.processes import Children
from tests.fixtures.generate import MANIFEST
from tests.support.commands import CLI
from tests.support.waiting import LIMIT_S, wait_until

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.paced]


def test_no_secret_leaks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "run.toml").write_text('admission = "token"\n' + MANIFEST)
    monkeypatch.setenv("GEO_DILOCO_LOG_LEVEL", "debug")
    monkeypatch.setenv("HTTPS_PROXY", "http://user:proxy-password@127.0.0.1:1")  # loopback is never proxied
    lines = []
    with Children(tmp_path, program=CLI) as children:

        def start(name: str, *arguments: str):
            return children.start(name, *arguments, "--run-dir", str(tmp_path / name))

        founder = start("founder", "start", str(tmp_path / "run.toml"), "--port", "0", "--json")
        info = children.wait_ready(founder, "invite", limit_s=LIMIT_S)
        learner = start("learner", "join", info["invite"], "--pace", "200", "--announce", "127.0.0.1", "--port", "0")
        follower = start("follower", "join", info["learner_invite"], "--no-train")
        texts = [Path(info[key]).read_text().strip() for key in ("invite", "learner_invite")]
        monkeypatch.setenv("GEO_DILOCO_INVITE", texts[0])

        def all_follow() -> bool:
            children.check()
            chains = [tmp_path / name / "chain.jsonl" for name in ("learner/standby", "follower")]
            return all(path.exists() and b"commit" in path.read_bytes() for path in chains)

        wait_until(all_follow, "the learner's standby and the follower")
        status = geo_diloco.fetch_status()
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                lines.append(" ".join(process.cmdline()))
        for child in (follower, learner, founder):
            child.process.terminate()
            assert child.process.wait(LIMIT_S) == 0
    invites = [geo_diloco.Invite.parse(text) for text in texts]
    secrets = ["gd1-", invites[0].token, invites[1].secret, "proxy-password"]
    assert any(line.endswith("program sidecar") for line in lines)
    assert not [secret for secret in secrets if secret in repr((lines, status, invites))]
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert {"tape.jsonl", "log.jsonl", "summary.json", "founder.log"} <= {path.name for path in files}
    # Among random bytes, the prefix alone could occur by chance.
    secrets[:1] = [text[-40:] for text in texts]
    holders = [path for path in files if any(secret.encode() in path.read_bytes() for secret in secrets)]
    assert {path.name for path in holders} == {"token", "invite.txt", "invite-learner.txt"}
    assert all(path.stat().st_mode & 0o077 == 0 for path in holders)
