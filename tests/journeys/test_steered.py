"""One pretraining run does all that the manual's page on it describes, on three sites behind NAT."""

import json
import math
import shutil
import signal
import sysconfig
from contextlib import suppress
from itertools import batched
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, LlamaConfig

from benchmarks.support.internet import DATA_CENTRE, Internet, Site, why_no_internet
from geo_diloco.errors import DirectoryError, RunDirError
from geo_diloco.node import replay
from geo_diloco.runtime.storage.archive import SnapshotArchive
from tests.journeys import checks
from tests.journeys.choices import Journey
from tests.journeys.group import GroupRun

pytestmark = [pytest.mark.slow, pytest.mark.paced, pytest.mark.timeout(1800)]

JOURNEY = Journey.named("calm-llama_bf16-fsdp-scratch-copied-group-syncer_folder-3")
RELAYS = ("relay0", "relay1")
LENGTH = 64
KEEP_EVERY = 100_000
LIBRARY = Path(sysconfig.get_path("stdlib"))


class LabRun(GroupRun):
    def __init__(self, root):
        super().__init__(root, JOURNEY, root / "tiny", lambda name: self._network.inside(self._hosts.get(name, 2)))
        self._hosts = {name: host for host, name in enumerate([*RELAYS, self.owner, *self.learners])}
        self._network = Internet(*[DATA_CENTRE] * len(RELAYS), *[Site(nat=True)] * (1 + len(self.learners)))

    def close(self):
        super().close()
        self._network.close()

    def gather(self):
        for host, name in enumerate(RELAYS):
            own_state = {"XDG_STATE_HOME": str(self.root / name)}
            self.begin(name, "relay", self._network.address(host), "--json", variables=own_state)
        self.create(*(word for name in RELAYS for word in ("--relay", self.wait_printed(name)["relay"])))
        for name in self.member_names:
            self.start_member(name)
        self.wait_waiting(self.member_names)
        self.trust(*self.member_names[:2])

    def until(self, condition, what):
        def check():
            with suppress(DirectoryError, RunDirError):
                status = self.status_now()
                return status["role"] == "syncer" and condition(status) and status

        return self.wait(check, what)

    def kept(self):
        return {mark: each for each in SnapshotArchive(self.folder / "snapshots").records() for mark in each.marks}


def split_package(package):
    """Return a package's text without every 40th passage of 20 lines, and those passages."""
    text = b"".join(each.read_bytes() for each in sorted((LIBRARY / package).glob("*.py")))
    passages = [b"".join(lines) for lines in batched(text.splitlines(keepends=True), 20, strict=False)]
    unseen = passages[::40]
    del passages[::40]
    return b"".join(passages), b"".join(unseen)


def write_inputs(root):
    """The unseen text is of the kind that the run trains on. On other text, a cooldown's gain is within the noise."""
    unseen = {}
    for source, packages in (("code", ("asyncio", "logging")), ("mail", ("email",))):
        (root / "copy" / source).mkdir(parents=True)
        for package in packages:
            text, unseen[package] = split_package(package)
            (root / "copy" / source / f"{package}.txt").write_bytes(text)
        shutil.copytree(root / "copy" / source, root / source)
    (root / "unseen.txt").write_bytes((unseen["asyncio"] + unseen["email"])[: 300 * (LENGTH - 1)])
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    LlamaConfig(vocab_size=256, **sizes).save_pretrained(root / "tiny")


def plain_loss(folder):
    text = (folder.parent / "unseen.txt").read_bytes() + b"\n"  # `evaluate` ends a document with it
    tokens = torch.tensor(list(text)).unfold(0, LENGTH, LENGTH - 1)
    with torch.no_grad():
        return AutoModelForCausalLM.from_pretrained(folder)(input_ids=tokens, labels=tokens).loss.item()


def test_a_run_is_steered_loses_its_syncer_cools_down_and_goes_on(tmp_path):
    if why := why_no_internet():
        pytest.skip(why)
    write_inputs(tmp_path)
    with LabRun(tmp_path) as run:
        data = "--data", "code", "--weight", 1, "--data", "mail", "--weight", 0, "--sequence-length", LENGTH
        run.command("init", "--model", "tiny", "--from-scratch", *data, "--device", "cpu", "--schedule", "constant")
        run.budget = 1
        run.open()
        run.allow(math.inf)
        run.join(run.learners)
        run.wait_said(run.owner, "would survive this machine")

        changes = "weights=3,1", "batch_size=12", f"keep_every={KEEP_EVERY}", "every_seconds=3"
        run.command("amend", "founder", *(word for each in changes for word in ("--set", each)))
        rate = run.until(lambda status: status["heldout"][-1][1] < 3, "a low loss")["rules"]["learning_rate"]["value"]
        good = int(run.command("snapshots", "founder", "--keep").split("snapshot ")[1].split()[0])

        # The learners rest while a slow command runs. Much work at this rate would get them excluded.
        run.allow(0)
        run.command("amend", "founder", "--set", "learning_rate=5")
        run.allow(math.inf)
        assert "asyncio.txt" in run.until(lambda status: status["loss_files"], "the spike")["loss_files"]
        run.allow(0)
        run.command("amend", "founder", "--set", f"learning_rate={rate}", "--set", "exclude=logging.txt")
        assert "asyncio.txt" in run.command("rollback", "founder", "--snapshot", good, "--yes")
        run.allow(math.inf)

        assert run.stop(RELAYS[0], signal.SIGKILL)
        before = run.until(lambda status: status["rollback"] and not status["loss_warning"], "the recovery")
        run.until(lambda status: status["commits"] > before["commits"] + 8, "merges through the other relay")
        run.stop(run.owner, signal.SIGKILL)
        missed = max(each for each in run.kept() if each % KEEP_EVERY == 0) + 2 * KEEP_EVERY
        away = run.until(lambda status: not status["is_founder"] and status["tokens_total"] > missed, "a new syncer")
        run.command("finish", "founder", "--cooldown", "200k", "--wait")

        run.repeat()
        run.expect_end(run.owner)
        cooled = run.status_now()
        start = run.kept()[cooled["rules"]["cooldown_from"]["value"]]
        # A merge of the takeover's backlog can pass several multiples. Its snapshot is kept for the last of them.
        assert run.kept().keys() & range(missed, away["tokens_total"] + 1, KEEP_EVERY)
        run.command("export", "founder", "--to", "cooled")
        run.command("export", "founder", "--to", "before", "--snapshot", start.commit)

        run.serve("extend", "extend", "founder", "--group", "lab")
        later = run.until(lambda status: status["tokens_total"] > cooled["tokens_total"] + KEEP_EVERY, "the extension")
        assert later["rollback"] > cooled["seq"]
        assert later["learning_rate"] == pytest.approx(rate)
        run.command("finish", "founder", "--cooldown", "200k")
        run.expect_end("extend")
        run.command("export", "founder", "--to", "extended")
        measured = json.loads(run.command("evaluate", "extended", "unseen.txt", "--json").splitlines()[-1])
        checks.no_traceback(run)

    losses = [plain_loss(tmp_path / name) for name in ("before", "cooled", "extended")]
    print(losses)
    assert max(losses[1:]) < losses[0] < 3
    assert measured["loss"] == pytest.approx(losses[2], rel=0.002)
    assert replay(tmp_path / "founder/tape.jsonl").divergence is None
