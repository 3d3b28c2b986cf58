"""Four learners keep the experts of a tiny DeepSeek-V3 balanced, through a failover."""

from contextlib import closing
from dataclasses import replace

import pytest
import torch
from transformers import AutoModelForCausalLM

from geo_diloco.config import load_manifest
from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.data.tokens import heldout_batches
from geo_diloco.manifest import InnerSpec, ModelSpec, StopSpec
from geo_diloco.node import export
from tests.support.elected_run import ElectedRun
from tests.support.experts import DEEPSEEK, expert_shares

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(900)]
STEP_TOKENS = 8 * 64
FAILOVER_TOKENS = 4 * 300 * STEP_TOKENS


def test_no_expert_gets_under_a_quarter_of_an_even_share(tmp_path):
    with closing(ElectedRun(tmp_path, num_commits=10_000)) as run:
        manifest = load_manifest(tmp_path / "run.toml")
        manifest = replace(
            manifest,
            model=ModelSpec(config=DEEPSEEK),
            data=replace(manifest.data, batch_size=8),
            inner=InnerSpec(optimizer="muon", learning_rate=0.02, schedule="linear", final_share=0),
            stop=StopSpec(tokens=2 * FAILOVER_TOKENS),
        )
        (tmp_path / "run.toml").write_text(toml_from_manifest(manifest))
        rows = torch.cat(heldout_batches(manifest.data, 256))

        def least_share(folder, name):
            export(folder, tmp_path / name)
            share = expert_shares(AutoModelForCausalLM.from_pretrained(tmp_path / name), rows).min().item()
            print(f"{name}: the least used expert has {share:.2f} of an even share")
            return share

        run.begin(num_learners=4)
        run.wait(lambda: run.syncer()[1].get("tokens_total", 0) >= FAILOVER_TOKENS, "half of the run")
        first, status = run.wait_syncer()
        run.kill(first)
        run.wait_successor(first, status["term"])
        assert least_share(first, "at the failover") >= 0.25
        run.wait_finished()
        last = next(each for each in run.folders() if run.entries_of(each)[-1].kind == "finished")
        assert least_share(last, "at the end") >= 0.25
