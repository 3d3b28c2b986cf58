"""Compare sync intervals and outer settings for GRPO, with an offline model of a run.

    python -m benchmarks.rl_settings 1,100,100,1,0 4,50,4,1,0.5 ...     # learners, steps each, H, eta, mu[, beta1]

The task is that of `examples/10_grpo.py`, with answers of one token. Learners take turns in one process and merge
without delay or codec. The score is the probability of the right answer on unseen prompts.
"""

from __future__ import annotations

import argparse
import runpy
import tempfile
from pathlib import Path
from statistics import fmean

import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.fleet.jobs import write_small_model

EXAMPLE = runpy.run_path(str(Path(__file__).parents[1] / "examples" / "10_grpo.py"))
PROMPTS = 8
GENERATIONS = 8


class Policy:
    def __init__(self, folder: str) -> None:
        tokenizer = AutoTokenizer.from_pretrained(folder)
        adapters = LoraConfig(r=16, lora_alpha=32, target_modules="all-linear")
        self.model = get_peft_model(AutoModelForCausalLM.from_pretrained(folder), adapters).eval()
        self.parameters = [each for each in self.model.parameters() if each.requires_grad]
        self.splits = {
            name: (
                torch.tensor(tokenizer(list(rows["prompt"]))["input_ids"]),
                torch.tensor(tokenizer([f" {each}" for each in rows["answer"]])["input_ids"]),
            )
            for name, rows in EXAMPLE["make_data"]().items()
        }

    def log_probabilities(self, prompts: Tensor) -> Tensor:
        return self.model(input_ids=prompts, logits_to_keep=1, use_cache=False).logits[:, -1].log_softmax(-1)

    def step(self, optimizer: torch.optim.Optimizer, rate: float) -> None:
        prompts, answers = self.splits["train"]
        rows = torch.randint(len(prompts), (PROMPTS,))
        scores = self.log_probabilities(prompts[rows])
        sampled = torch.multinomial(scores.detach().exp(), GENERATIONS, replacement=True)
        rewards = (sampled == answers[rows]).float()
        advantages = (rewards - rewards.mean(1, keepdim=True)) / (rewards.std(1, keepdim=True) + 1e-4)
        optimizer.zero_grad()
        (-advantages * scores.gather(1, sampled)).mean().backward()
        torch.nn.utils.clip_grad_norm_(self.parameters, 1.0)
        optimizer.param_groups[0]["lr"] = rate
        optimizer.step()

    @torch.no_grad()
    def score(self) -> float:
        prompts, answers = self.splits["test"]
        return self.log_probabilities(prompts).gather(1, answers).exp().mean().item()


def train(policy: Policy, rate: float, learners: int, steps: int, interval: int, outer: list[float]) -> float:
    eta, mu, beta1 = [*outer, 0.9][:3]
    optimizers = [
        torch.optim.AdamW(policy.parameters, betas=(beta1, 0.999), weight_decay=0, fused=True) for _ in range(learners)
    ]
    theta = parameters_to_vector(policy.parameters).detach()
    momentum = torch.zeros_like(theta)
    for first in range(0, steps, interval):
        delta = torch.zeros_like(theta)
        for optimizer in optimizers:
            vector_to_parameters(theta.clone(), policy.parameters)
            for step in range(first, min(steps, first + interval)):
                policy.step(optimizer, rate * (1 - step / steps))
            delta += (parameters_to_vector(policy.parameters).detach() - theta) / learners
        momentum = mu * momentum + delta
        theta = theta + eta * (delta + mu * momentum)
    vector_to_parameters(theta, policy.parameters)
    return policy.score()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("arms", nargs="+")
    parser.add_argument("--rates", type=float, nargs="+", default=[EXAMPLE["LEARNING_RATE"]])
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        write_small_model(Path(folder))
        for rate in options.rates:
            for arm in options.arms:
                numbers = list(map(float, arm.split(",")))
                scores = []
                for seed in range(options.seeds):
                    torch.manual_seed(seed)
                    scores.append(round(train(Policy(folder), rate, *map(int, numbers[:3]), numbers[3:]), 3))
                print(f"{arm} at a rate of {rate:g}: {fmean(scores):.3f} {scores}", flush=True)


if __name__ == "__main__":
    main()
