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
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass
from pathlib import Path

import numpy as np
import torch
from tokenizers import Tokenizer
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerFast

from geo_diloco.bench.harness.relay import Flows, Relay, shaped_flows
from geo_diloco.demo.processes import Child, ChildFailed, Children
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
LEAVE_S = 600
CLI = (sys.executable, "-m", "geo_diloco")
"""Without `-P`, so that the working directory chooses the code."""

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


async def until(children: Children, condition: Callable[[], object]) -> None:
    """Wait without blocking the relays. Raises ChildFailed, with the end of the log, if a process fails."""
    while not condition():
        try:
            children.check()
        except ChildFailed as failure:
            failure.add_note("\n".join(failure.child.last_lines()))  # the log may be in a temporary folder
            raise
        await asyncio.sleep(0.5)


async def finish(children: Children, running: Sequence[Child]) -> None:
    await until(children, lambda: all(each.status == 0 for each in running))


async def stop(children: Children, running: Sequence[Child]) -> None:
    await asyncio.to_thread(children.end, running, signal.SIGTERM, limit_s=LEAVE_S)


@dataclass(frozen=True)
class Server:
    child: Child
    relay: AsyncExitStack


async def start_server(
    start: Callable[..., Child], stack: AsyncExitStack, options: argparse.Namespace, folder: Path, *words: object
) -> Server:
    """Start a server that the other peers reach through a relay."""

    async def flows(_: asyncio.StreamWriter) -> Flows:
        return shaped_flows(options.mbit * 1e6 / 8, options.round_trip_ms / 1000)

    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    relay = await stack.enter_async_context(AsyncExitStack())
    relay_port = await relay.enter_async_context(Relay(port, flows).running())
    addresses = ("--port", port, "--announce", f"127.0.0.1:{relay_port}")
    return Server(start(folder.name, *words, "--run-dir", folder, *addresses, *PEER_FLAGS), relay)


def is_training(folder: Path) -> bool:
    log = folder / "log.jsonl"
    return log.exists() and '"topic":"training"' in log.read_text()


async def slow_down(learner: Child, folder: Path, speed: float) -> None:
    """Once a learner trains, let it run for only this fraction of the time."""
    while learner.status is None and not is_training(folder):  # noqa: ASYNC110
        await asyncio.sleep(0.5)
    try:
        while speed < 1 and learner.status is None:
            await asyncio.sleep(speed * DUTY_PERIOD_S)
            learner.process.send_signal(signal.SIGSTOP)
            await asyncio.sleep((1 - speed) * DUTY_PERIOD_S)
            learner.process.send_signal(signal.SIGCONT)
    finally:
        learner.process.send_signal(signal.SIGCONT)


async def churn(home: Path, children: Children, founder: Server, join: Callable[[int], Child]) -> None:
    """Begin with two learners, grow to eight, kill the founder, and end with three."""

    async def progress(share: float) -> None:
        await until(children, lambda: any(each.progress >= share for each in commits_of(home / "standby0")))

    learners = []
    async with asyncio.TaskGroup() as tasks:
        for number, speed in enumerate(CHURN_SPEEDS):
            if number == 2:
                await progress(0.01)
            learners.append(join(number))
            tasks.create_task(slow_down(learners[-1], home / f"learner{number}", speed))
        await progress(0.5)
        children.kill(founder.child)
        await founder.relay.aclose()  # peers find the port closed, as they would without a relay
        await progress(0.65)
        await stop(children, learners[3:])
        await finish(children, learners[:3])


async def train(home: Path, options: argparse.Namespace, learners: int, budget_share: float) -> Path:
    """Train and export, and return the folder of a server that saw the whole run."""
    manifest = home / "run.toml"
    folder = home / "founder"
    invite = folder / "invite.txt"
    lora = () if options.all_weights else ("--lora",)
    has_churn = options.churn and learners == len(CHURN_SPEEDS)
    async with AsyncExitStack() as stack:
        children = stack.enter_context(Children(home, program=CLI, settings={"keep_history": "false"}))

        def start(name: str, *words: object) -> Child:
            return children.start(name, *map(str, words), cwd=options.checkout, ends_by_itself=True)

        async def command(*words: object) -> None:
            await finish(children, [start("commands", *words)])

        def join(number: int) -> Child:
            return start(f"learner{number}", "join", invite, "--run-dir", home / f"learner{number}", *PEER_FLAGS)

        task = ("--model", options.model, "--data", options.corpus, "--device", options.device, "--epochs", 1, *lora)
        await command("init", manifest, *task)
        budget = re.compile(r"(?m)^tokens = ([\d_]+)")
        text = budget.sub(lambda match: f"tokens = {round(budget_share * int(match[1]))}", manifest.read_text())
        manifest.write_text(text + ("[election]\none_machine = true\nelectors = 3\n" if has_churn else ""))
        servers = [await start_server(start, stack, options, folder, "start", manifest)]
        await until(children, invite.exists)
        if has_churn:
            for folder in (home / "standby1", home / "standby0"):
                servers.append(await start_server(start, stack, options, folder, "join", invite, "--no-train"))
            await churn(home, children, servers[0], join)
        else:
            await finish(children, [join(number) for number in range(learners)])
        await stop(children, [each.child for each in servers])
        if has_churn:
            for name in ("founder", "standby0", "standby1"):
                await command("replay", home / name)
        merge = ("--merge",) if lora else ()
        await command("export", folder, "--to", home / "export", *merge)
    return folder


def entries_of(folder: Path) -> list[Entry]:
    chain = RunDir(folder).chain
    return [entry for _, entry in winning_chain(read_log(chain))] if chain.exists() else []


def commits_of(folder: Path) -> list[Commit]:
    return [each for each in entries_of(folder) if isinstance(each, Commit)]


def measure(home: Path, options: argparse.Namespace, learners: int, budget_share: float) -> Result:
    home.mkdir()
    folder = asyncio.run(train(home, options, learners, budget_share))
    logs = "".join(each.read_text() for each in home.glob("learner*.log"))
    trained = re.findall(r"contributed in total: .*?([\d,]+) trained", logs)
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
