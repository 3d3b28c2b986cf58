"""Fine-tune with the README's commands and default flags, and score the export on unseen rows.

    python -m benchmarks.fleet_finetune TRAIN.jsonl TEST.jsonl --learners 1 2 4 8 --shorter 0.5 --plot fleet.svg

Rows have a question and an answer. The learners are real processes, and reach the founder through a relay that limits
and delays each connection. They share this machine's cores, so time is counted in the tokens of the busiest learner.
A speed-up is the tokens that one learner needs for the same loss, over those. It is interpolated between the runs of
one learner, on a logarithmic scale of tokens.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import re
import signal
import socket
import sys
import tempfile
from asyncio.subprocess import Process
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import asdict, dataclass
from pathlib import Path

import numpy as np
import torch
from tokenizers import Tokenizer
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerFast

from geo_diloco.bench.harness.relay import Flows, Relay, shaped_flows
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.numerics.fragments import scatter_
from geo_diloco.protocol.messages import Commit, Entry
from geo_diloco.runtime.storage.chain import read_log, winning_chain
from geo_diloco.tools.admin.replay import UpdateReplay
from geo_diloco.training.models.builder import build_model

SMALL_MODEL = "EleutherAI/pythia-14m"
SMALL_VOCABULARY = 4096
SCORED_TOKENS = 128
PEER_FLAGS = ("--no-port-mapping", "--threads", "1")
CURVE_POINTS = 16
CURVE_ROWS = 64
CHURN_SPEEDS = (0.2, 0.3, 1.0, 0.4, 0.6, 0.8, 1.0, 1.0)
DUTY_PERIOD_S = 0.1

Example = tuple[list[int], int]
"""Token ids, and the position of the first one that is scored."""


@dataclass(frozen=True, kw_only=True)
class Result:
    learners: int
    budget_share: float
    loss: float
    busiest_tokens: int
    commits: int
    plans: list[tuple[int, int, str]]
    """The batch size, the interval and what limits it, for each plan."""
    curve: list[tuple[float, float]]
    """The loss on the first unseen rows, by the part of the run that was done."""


def write_small_model(folder: Path) -> None:
    """Cut a pretrained model's vocabulary to its most common tokens, which makes a step several times cheaper."""
    spec = json.loads(AutoTokenizer.from_pretrained(SMALL_MODEL).backend_tokenizer.to_str())
    pieces = {piece: number for piece, number in spec["model"]["vocab"].items() if number < SMALL_VOCABULARY}
    merges = [pair for pair in spec["model"]["merges"] if {*pair, "".join(pair)} <= pieces.keys()]
    spec["model"] |= {"vocab": pieces, "merges": merges}
    spec["added_tokens"] = [each for each in spec["added_tokens"] if each["id"] < SMALL_VOCABULARY]
    backend = Tokenizer.from_str(json.dumps(spec))
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<|endoftext|>", pad_token="<|padding|>")
    tokenizer.save_pretrained(folder)
    model = AutoModelForCausalLM.from_pretrained(SMALL_MODEL, dtype=torch.float32)
    model.resize_token_embeddings(SMALL_VOCABULARY)
    model.save_pretrained(folder)


def rows_of(path: Path) -> list[dict[str, str]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def text_of(row: dict[str, str]) -> str:
    return f"{row['question']}\n{row['answer']}"


def examples_of(rows: list[dict[str, str]], tokenizer: PreTrainedTokenizerFast, *, is_chat: bool) -> list[Example]:
    """Return the start of each text, or each chat with the position at which its answer begins."""
    if not is_chat:
        return [(tokenizer(text_of(row))["input_ids"][:SCORED_TOKENS], 1) for row in rows]
    examples = []
    for row in rows:
        turns = [{"role": "user", "content": row["question"]}, {"role": "assistant", "content": row["answer"]}]
        prompt = tokenizer.apply_chat_template(turns[:1], add_generation_prompt=True)["input_ids"]
        examples.append((tokenizer.apply_chat_template(turns)["input_ids"], len(prompt)))
    return examples


@torch.no_grad()
def score(model: torch.nn.Module, examples: list[Example]) -> float:
    """Return the mean loss per token."""
    total = 0.0
    for ids, start in examples:
        logits = model.eval()(input_ids=torch.tensor([ids])).logits[0, start - 1 : -1]
        total += torch.nn.functional.cross_entropy(logits, torch.tensor(ids[start:]), reduction="sum").item()
    return round(total / sum(len(ids) - start for ids, start in examples), 4)


def loss_curve(folder: RunDir, examples: list[Example]) -> list[tuple[float, float]]:
    """Rebuild the merged model at evenly spaced commits, and return the run's progress and the loss at each."""
    manifest = read_manifest(folder)
    model = build_model(manifest.model, with_weights=True)
    replay = UpdateReplay(folder, manifest)
    curve = [(0.0, score(model, examples))]
    for commit in replay.commits:
        if not replay.rebuild(commit.fragment, commit.version, commit.state_digest):
            raise RuntimeError(f"{folder.root} lacks the update of entry {commit.header.seq}")
        scatter_(replay.outer.theta(commit.fragment), replay.layout.tensors_of(model), replay.layout, commit.fragment)
        if commit.progress >= curve[-1][0] + 1 / CURVE_POINTS or commit is replay.commits[-1]:
            curve.append((round(commit.progress, 3), score(model, examples)))
    return curve


class Commands:
    """Starts geo-diloco commands that write to one log, and ends those that still run when `stack` closes."""

    def __init__(self, log: Path, stack: AsyncExitStack, checkout: Path | None) -> None:
        self._checkout = checkout
        self._path = log
        self._log = stack.enter_context(log.open("w"))
        self._stack = stack

    async def start(self, *words: object) -> Process:
        command = (sys.executable, "-m", "geo_diloco", *map(str, words))
        process = await asyncio.create_subprocess_exec(*command, stdout=self._log, stderr=self._log, cwd=self._checkout)
        self._stack.push_async_callback(self.stop, process)
        return process

    async def stop(self, process: Process) -> None:
        if process.returncode is None:
            process.terminate()
        await process.wait()

    async def check(self, process: Process) -> None:
        if await process.wait():
            raise RuntimeError(f"a command failed:\n{self._path.read_text()[-4000:]}")


@dataclass(frozen=True)
class Server:
    process: Process
    relay: AsyncExitStack

    async def kill(self) -> None:
        """Close the relay too, so that peers find the port closed, as they would without it."""
        self.process.kill()
        await self.relay.aclose()


async def start_server(
    commands: Commands, stack: AsyncExitStack, options: argparse.Namespace, *words: object
) -> Server:
    """Start a server that the other peers reach through a relay."""

    async def flows(_: asyncio.StreamWriter) -> Flows:
        return shaped_flows(options.mbit * 1e6 / 8, options.round_trip_ms / 1000)

    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    relay = await stack.enter_async_context(AsyncExitStack())
    relay_port = await relay.enter_async_context(Relay(port, flows).running())
    process = await commands.start(*words, "--port", port, "--announce", f"127.0.0.1:{relay_port}", *PEER_FLAGS)
    return Server(process, relay)


def is_training(folder: Path) -> bool:
    log = folder / "log.jsonl"
    return log.exists() and '"topic":"training"' in log.read_text()


async def slow_down(process: Process, folder: Path, speed: float) -> None:
    """Once a learner trains, let it run for only this fraction of the time."""
    while process.returncode is None and not is_training(folder):  # noqa: ASYNC110
        await asyncio.sleep(0.5)
    with suppress(ProcessLookupError):
        try:
            while speed < 1:
                await asyncio.sleep(speed * DUTY_PERIOD_S)
                process.send_signal(signal.SIGSTOP)
                await asyncio.sleep((1 - speed) * DUTY_PERIOD_S)
                process.send_signal(signal.SIGCONT)
        finally:
            process.send_signal(signal.SIGCONT)


async def churn(home: Path, commands: Commands, founder: Server, join: Callable[[int], Awaitable[Process]]) -> None:
    """Begin with two learners, grow to eight, kill the founder, and end with three."""

    async def progress(share: float) -> None:
        while not any(each.progress >= share for each in commits_of(home / "standby0")):  # noqa: ASYNC110
            await asyncio.sleep(0.5)

    learners = []
    async with asyncio.TaskGroup() as tasks:
        for number, speed in enumerate(CHURN_SPEEDS):
            if number == 2:
                await progress(0.01)
            learners.append(await join(number))
            tasks.create_task(slow_down(learners[-1], home / f"learner{number}", speed))
        await progress(0.5)
        await founder.kill()
        await progress(0.65)
        await asyncio.gather(*map(commands.stop, learners[3:]))
        await asyncio.gather(*map(commands.check, learners[:3]))


async def train(home: Path, options: argparse.Namespace, learners: int, budget_share: float) -> Path:
    """Train and export, and return the folder of a server that saw the whole run."""
    manifest = home / "run.toml"
    folder = home / "founder"
    invite = folder / "invite.txt"
    lora = () if options.all_weights else ("--lora",)
    has_churn = options.churn and learners == len(CHURN_SPEEDS)
    async with AsyncExitStack() as stack:
        commands = Commands(home / "log", stack, options.checkout)

        async def join(number: int) -> Process:
            return await commands.start("join", invite, "--run-dir", home / f"learner{number}", *PEER_FLAGS)

        task = ("--model", options.model, "--data", options.corpus, "--device", options.device, "--epochs", 1, *lora)
        await commands.check(await commands.start("init", manifest, *task))
        budget = re.compile(r"(?m)^tokens = ([\d_]+)")
        text = budget.sub(lambda match: f"tokens = {round(budget_share * int(match[1]))}", manifest.read_text())
        manifest.write_text(text + ("[election]\none_machine = true\nelectors = 3\n" if has_churn else ""))
        servers = [await start_server(commands, stack, options, "start", manifest, "--run-dir", folder)]
        while not invite.exists() and servers[0].process.returncode is None:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        if has_churn:
            for folder in (home / "standby1", home / "standby0"):
                words = ("join", invite, "--no-train", "--run-dir", folder)
                servers.append(await start_server(commands, stack, options, *words))
            await churn(home, commands, servers[0], join)
        else:
            await asyncio.gather(*map(commands.check, [await join(number) for number in range(learners)]))
        await asyncio.gather(*(commands.stop(each.process) for each in servers))
        if has_churn:
            for name in ("founder", "standby0", "standby1"):
                await commands.check(await commands.start("replay", home / name))
        merge = ("--merge",) if lora else ()
        await commands.check(await commands.start("export", folder, "--to", home / "export", *merge))
    return folder


def entries_of(folder: Path) -> list[Entry]:
    chain = RunDir(folder).chain
    return [entry for _, entry in winning_chain(read_log(chain))] if chain.exists() else []


def commits_of(folder: Path) -> list[Commit]:
    return [each for each in entries_of(folder) if isinstance(each, Commit)]


def measure(home: Path, options: argparse.Namespace, learners: int, budget_share: float) -> Result:
    home.mkdir()
    folder = asyncio.run(train(home, options, learners, budget_share))
    trained = re.findall(r"contributed in total: .*?([\d,]+) trained", (home / "log").read_text())
    tokenizer = AutoTokenizer.from_pretrained(home / "export")
    examples = examples_of(rows_of(options.test)[: options.test_rows], tokenizer, is_chat=options.chat)
    plans = [each.plan for each in entries_of(folder) if each.kind == "plan"]
    is_plotted = options.plot is not None and budget_share == 1
    return Result(
        learners=learners,
        budget_share=budget_share,
        loss=score(AutoModelForCausalLM.from_pretrained(home / "export", dtype=torch.float32), examples),
        busiest_tokens=max(int(each.replace(",", "")) for each in trained),
        commits=len(commits_of(folder)),
        plans=[(each.batch_size, each.interval_steps, each.interval_limit) for each in plans],
        curve=loss_curve(RunDir(folder), examples[:CURVE_ROWS]) if is_plotted else [],
    )


def speed_up(result: Result, alone: list[Result]) -> float:
    """Return the speed-up. A loss beyond those of the runs `alone` counts as the nearest of them."""
    rows = sorted(alone, key=lambda each: each.loss)
    log_tokens = np.interp(result.loss, [each.loss for each in rows], [math.log(each.busiest_tokens) for each in rows])
    return math.exp(log_tokens) / result.busiest_tokens


def plot(results: list[Result], path: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(6.4, 3.4), layout="constrained")
    axes = figure.subplots()
    longest = max(each.busiest_tokens for each in results)
    for each in results:
        times = [100 * progress * each.busiest_tokens / longest for progress, _ in each.curve]
        label = "1 learner" if each.learners == 1 else f"{each.learners} learners"
        axes.plot(times, [loss for _, loss in each.curve], marker=".", label=label)
    axes.set(xlabel="Time, as the tokens of the busiest learner (% of one learner's run)", ylabel="Loss on unseen rows")
    axes.legend(frameon=False)
    figure.savefig(path, metadata={"Date": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("train", type=Path)
    parser.add_argument("test", type=Path)
    parser.add_argument("--model", help=f"default: {SMALL_MODEL} with {SMALL_VOCABULARY} tokens")
    parser.add_argument("--all-weights", action="store_true", help="train without LoRA")
    parser.add_argument("--chat", action="store_true", help="train on the rows as chats, and score the answers")
    parser.add_argument("--device", default="cpu", help="the device for which `init` sizes the run")
    parser.add_argument("--rows", type=int, help="train on only this many rows")
    parser.add_argument("--test-rows", type=int, help="score only this many rows")
    parser.add_argument("--churn", action="store_true", help="let a fleet of eight grow, fail over and shrink")
    parser.add_argument("--learners", type=int, nargs="+", default=[1, 8])
    parser.add_argument("--shorter", type=float, nargs="*", default=[], help="budget shares of more one-learner runs")
    parser.add_argument("--mbit", type=float, default=20.0)
    parser.add_argument("--round-trip-ms", type=float, default=100.0)
    parser.add_argument("--checkout", type=Path, help="run the commands of this other version")
    parser.add_argument("--keep", type=Path, help="keep the runs in this new folder")
    parser.add_argument("--plot", type=Path)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        root = (options.keep or Path(scratch) / "runs").absolute()
        root.mkdir()
        if options.model is None:
            options.model = root / "model"
            write_small_model(options.model)
        options.corpus = root / "train.jsonl"
        rows = [row if options.chat else {"text": text_of(row)} for row in rows_of(options.train)[: options.rows]]
        options.corpus.write_text("".join(json.dumps(row) + "\n" for row in rows))
        results = []
        for learners, share in [*((n, 1.0) for n in options.learners), *((1, each) for each in options.shorter)]:
            results.append(measure(root / f"{learners}-{share}", options, learners, share))
            print(json.dumps(asdict(results[-1])), flush=True)
    alone = [each for each in results if each.learners == 1]
    whole = [each for each in results if each.budget_share == 1]
    for each in whole if len(alone) > 1 else ():
        print(f"{each.learners} learners: loss {each.loss:.3f}, speed-up {speed_up(each, alone):.2f}")
    if options.plot:
        plot(whole, options.plot)


if __name__ == "__main__":
    main()
