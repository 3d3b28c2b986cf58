"""A group's owner, whose run lasts until a test ends it."""

import random
from dataclasses import replace

from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.manifest import DataSpec, EvalSpec, ModelSpec, StopSpec, SyncSpec
from geo_diloco.node import amend, folder_status
from geo_diloco.planning.recipes.presets import demo_manifest
from tests.support.peers import Peers
from tests.support.ports import free_port
from tests.support.waiting import LIMIT_S

SIZES = {
    "vocab_size": 260,
    "hidden_size": 16,
    "intermediate_size": 32,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
}


class OwnedRun(Peers):
    def open(self):
        """Write `corpus` and the group's `invite.txt`, and serve the run. No passage of the corpus occurs twice."""
        generator = random.Random(0)
        corpus = self.root / "corpus"
        corpus.mkdir()
        (corpus / "text.txt").write_text("".join(f"{generator.randbytes(200).hex()}\n\n" for _ in range(20_000)))
        manifest = replace(
            demo_manifest(),
            model=ModelSpec(config={"model_type": "llama", **SIZES}),
            data=DataSpec(source=str(corpus), serve=True, sequence_length=16, batch_size=4),
            sync=SyncSpec(interval_steps=8, num_fragments=2, overlap_steps=2),
            stop=StopSpec(commits=10_000),
            evaluation=EvalSpec(every_seconds=0, sequences=16),
        )
        (self.root / "run.toml").write_text(toml_from_manifest(manifest))
        self.run("create", "group", "create", "lab", "--announce", "127.0.0.1", "--port", free_port(2), "--json")
        (self.root / "invite.txt").write_text(self.printed("create")["invite"])
        self.start("owner", "start", "run.toml", "--group", "lab", "--run-dir", "owner", cwd=self.root)
        self.wait(lambda: "waiting for a machine" in self.log("owner"), "the run to open")

    def state(self):
        return folder_status(self.root / "owner")

    def wait_merged(self):
        before = self.state()["commits"]
        self.wait(lambda: self.state()["commits"] >= before + 3, "merged work")

    def finish(self):
        amend(str(self.root / "owner"), [f"stop.commits={self.state()['commits'] + 8}"], limit_s=LIMIT_S)
        assert self.ended("owner") == 0
