"""Measure a syncer whose state does not fit in its memory, and project the cost of larger runs. Linux only.

    python -m benchmarks.large_merge [--parameters 1e9] [--learners 16] [--memory 6GB] [--checkout OTHER]

A real founder starts with `--max-memory`. Once it serves, RLIMIT_DATA enforces that limit on its private memory, and
its scratch files are dropped from the page cache every second, so that it reads them from the disk as it would on a
small machine. Learners without models, as in `benchmarks.parts syncer`, upload frames that were encoded in advance and
download every update. They share the machine's cores, but do not sync their downloads to its disk. Every round waits
for all of them. Defences are off, because the deltas are noise.

The measurement begins once the first rounds that were open together are committed. It covers one commit of each
fragment, or fewer if `--seconds` pass first. No periodic snapshot falls into it.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import resource
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import psutil
import torch

from benchmarks.parts import crowd_learners
from benchmarks.support.replaying import Frames, ReplayingLearner, encode_frames, use_checkout
from geo_diloco.bench.harness.runs import long_demo, start_founder
from geo_diloco.bench.harness.usage import cpu_s, machine_busy_s
from geo_diloco.config.quantities import num_bytes
from geo_diloco.demo.processes import Children
from geo_diloco.manifest import EvalSpec, RunManifest
from geo_diloco.numerics.codecs.fragment import encode_fragment
from geo_diloco.numerics.fragments import Layout
from geo_diloco.protocol.effects import Merge, MergeInput
from geo_diloco.protocol.messages import BlobRef, Commit
from geo_diloco.runtime.net.client import make_session
from geo_diloco.runtime.outer_state import OuterState
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.runtime.storage.scratch import ScratchSpace
from geo_diloco.runtime.wire.urls import url_from_address

try:
    from geo_diloco.node.resources.estimates import COMPILER_BYTES, LIBRARY_BYTES, mapped_bytes
except ImportError:  # an older checkout
    from geo_diloco.node.host.resources import COMPILER_BYTES, LIBRARY_BYTES, mapped_bytes

FRAGMENTS, STEP_S, READY_S = 24, 0.1, 1800.0
STALL_S = 600.0
"""The longest wait for the commits that precede the measurement."""
PROJECTED = ((1e9, 50), (8e9, 6), (70e9, 16))


def manifest_for(parameters: float, learners: int) -> RunManifest:
    """Return a run of a Llama with one layer for each fragment, and about this many parameters."""
    width = 64 * max(1, round((parameters / FRAGMENTS / 13) ** 0.5 / 64))
    heads = width // 64
    run = long_demo(
        hidden_size=width,
        intermediate_size=max(64, round((parameters / FRAGMENTS / width - 4 * width) / 3)),
        num_hidden_layers=FRAGMENTS,
        num_attention_heads=heads,
        num_key_value_heads=heads,
    )
    return replace(
        run,
        data=replace(run.data, num_shares=max(run.data.num_shares, learners)),
        sync=replace(run.sync, num_fragments=FRAGMENTS, quorum=learners, defences=False),
        evaluation=EvalSpec(every_seconds=0.0, sequences=1),
    )


def outer_step_ns(manifest: RunManifest, layout: Layout, folder: Path) -> float:
    """Return the processor time per parameter of a merge and commit in files, apart from the cost of its deltas."""
    size, outer = layout.num_elements[0], OuterState(layout, with_momentum=True, with_residual=True)
    outer.scratch = ScratchSpace(folder)
    outer.start_fragment(0, torch.randn(size))
    frame, seconds = encode_fragment(torch.randn(size) * crowd_learners.NOISE, manifest.codec_up, layout, 0), []
    for version, count in enumerate((1, 1, 1, 5), 1):  # the first two compile the kernels
        inputs = (MergeInput("a" * 64, BlobRef("b" * 64, 1), version - 1, 1.0),) * count
        began = time.process_time()
        outer.merge(Merge(0, version, 0, version, inputs, 0.7, 0.5, manifest.codec_down), lambda _: frame, manifest)
        outer.commit(0, version)
        seconds.append(time.process_time() - began)
    return (seconds[2] - (seconds[3] - seconds[2]) / 4) / size * 1e9


class MemoryWatch:
    """Samples a process's peak memory from other threads, and evicts its scratch files from the page cache."""

    def __init__(self) -> None:
        self.pid, self.anonymous, self.resident = 0, 0, 0
        self.is_done = threading.Event()

    def start(self, action: Callable[[], None], every_s: float) -> None:
        def repeat() -> None:
            while not self.is_done.wait(every_s):
                with suppress(OSError, KeyError, psutil.Error):
                    action()

        threading.Thread(target=repeat, daemon=True).start()

    def sample(self) -> None:
        if not self.pid:  # `start_founder` returns only once the founder serves
            self.pid = next((each.pid for each in psutil.Process().children() if "start" in each.cmdline()), 0)
        fields = dict(line.split(":", 1) for line in Path(f"/proc/{self.pid}/status").read_text().splitlines())
        self.anonymous = max(self.anonymous, 1024 * int(fields["RssAnon"].split()[0]))
        self.resident = max(self.resident, 1024 * int(fields["VmRSS"].split()[0]))

    def take(self) -> str:
        text = f"peak anonymous memory {self.anonymous / 1e9:.2f} GB, peak resident {self.resident / 1e9:.2f} GB"
        self.anonymous = self.resident = 0
        return text

    def evict(self) -> None:
        for link in Path(f"/proc/{self.pid}/fd").iterdir():
            with suppress(OSError):
                if os.readlink(link).endswith("(deleted)") and link.is_file():
                    with link.open("rb") as file:
                        os.fdatasync(file.fileno())
                        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


class Reading(NamedTuple):
    """The counters of the run, of its processes and of the machine, or their increase."""

    commits: int
    seconds: float
    syncer_s: float
    learners_s: float
    read_bytes: int
    written_bytes: int
    busy_s: float
    idle_s: float
    io_wait_s: float


def read_counters(commits: int, pid: int) -> Reading:
    disk = psutil.Process(pid).io_counters()
    machine = psutil.cpu_times()
    return Reading(
        commits=commits,
        seconds=time.monotonic(),
        syncer_s=cpu_s(pid),
        learners_s=time.process_time(),
        read_bytes=disk.read_bytes,
        written_bytes=disk.write_bytes,
        busy_s=machine_busy_s(),
        idle_s=machine.idle,
        io_wait_s=machine.iowait,
    )


async def replay(
    info: dict, folder: Path, frames: list[Frames], args: argparse.Namespace, pid: int, check: Callable[[], None]
) -> Reading:
    """Run the learners, and return the increase of the counters during the measurement."""
    async with make_session() as session:
        crowd = await crowd_learners._fetch_run(session, url_from_address(info["http"]), info["run"], folder, STEP_S)
        learners = [ReplayingLearner(crowd, number, each) for number, each in enumerate(frames)]
        tasks = [asyncio.create_task(job) for each in learners for job in (each.run(), each.driver.wait_closed())]
        began = time.monotonic()

        async def read_at(commits: int, limit_s: float) -> Reading:
            deadline = time.monotonic() + limit_s
            shown = learners[0].driver.core.ledger.num_commits
            while shown < commits and time.monotonic() < deadline:
                check()
                for task in (await asyncio.wait(tasks, timeout=0.05))[0]:
                    task.result()
                if shown < learners[0].driver.core.ledger.num_commits:
                    shown = learners[0].driver.core.ledger.num_commits
                    print(f"  commit {shown} after {time.monotonic() - began:.0f} s", file=sys.stderr)
            return read_counters(shown, pid)

        try:
            first = await read_at(crowd.manifest.sync.rounds_in_flight_max, STALL_S)
            last = await read_at(first.commits + FRAGMENTS * args.sweeps, args.seconds)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, *(each.driver.close() for each in learners), return_exceptions=True)
    return Reading(*(after - before for before, after in zip(first, last, strict=True)))


def report(used: Reading) -> None:
    sweeps = used.commits / FRAGMENTS
    machine_s = used.busy_s + used.idle_s + used.io_wait_s
    print(f"measured: {used.commits} commits in {used.seconds:.0f} s")
    print(
        f"per sweep: {used.seconds / sweeps:.1f} s, {used.syncer_s / sweeps:.1f} core-seconds of the syncer and "
        f"{used.learners_s / sweeps:.1f} of the learners, {used.read_bytes / sweeps / 1e9:.1f} GB read from disk and "
        f"{used.written_bytes / sweeps / 1e9:.1f} GB written"
    )
    print(
        f"idle: {(used.idle_s + used.io_wait_s) / machine_s:.1%} of the time of {psutil.cpu_count()} cores, including "
        f"{used.io_wait_s / machine_s:.1%} of I/O wait; the syncer and the learners used "
        f"{(used.syncer_s + used.learners_s) / machine_s:.1%}"
    )


def project(manifest: RunManifest, layout: Layout, step_ns: float, delta_ns: float, frame_bytes: float) -> None:
    print(f"processor time per parameter: {step_ns:.1f} ns for the outer step, {delta_ns:.1f} ns for each learner")
    print(f"projected per sweep, for one syncer with {FRAGMENTS} fragments and one merge thread:")
    fixed = LIBRARY_BYTES + COMPILER_BYTES
    memory = (mapped_bytes(manifest, layout) - COMPILER_BYTES) / sum(layout.num_elements)
    for count, learners in PROJECTED:
        print(
            f"  {count / 1e9:g}B with {learners} learners: {count * (step_ns + learners * delta_ns) / 1e9:,.0f} "
            f"core-seconds, {count * learners * frame_bytes / 1e9:,.0f} GB in and out each, "
            f"{count * (12 + frame_bytes) / 1e9:,.0f} GB of state read and written, "
            f"{(fixed + count * memory) / 1e9:.1f} GB of memory"
        )


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parameters", type=float, default=1e9)
    parser.add_argument("--learners", type=int, default=16)
    parser.add_argument("--memory", default="6GB")
    parser.add_argument("--sweeps", type=int, default=1)
    parser.add_argument("--folder", help="where to put the files; the default is the temporary folder")
    parser.add_argument("--seconds", type=float, default=1800.0, help="the longest time to measure for")
    parser.add_argument("--checkout", type=Path, help="measure the syncer and the learners of this other version")
    return parser.parse_args()


def main() -> None:
    args = parse_arguments()
    use_checkout(args.checkout)
    torch.set_num_threads(1)
    manifest, watch, limit = manifest_for(args.parameters, args.learners), MemoryWatch(), num_bytes(args.memory)
    with tempfile.TemporaryDirectory(prefix="geo-diloco-bench-", dir=args.folder) as name, Children(Path(name)) as kids:
        folder, began = Path(name), time.monotonic()
        needed = args.parameters * (28 + 0.75 * args.learners + 20 * (args.sweeps > 1))
        if needed > shutil.disk_usage(folder).free:
            sys.exit(f"this needs {needed / 1e9:.0f} GB of free disk space; choose another --folder")
        watch.start(watch.sample, 0.02)
        # The resource check would also ask for the disk space of snapshots that this short run never writes.
        flags = "--max-memory", args.memory, "--no-resource-check"
        founder, info = start_founder(kids, folder, manifest, *flags, limit_s=READY_S)
        layout = Layout.from_json((folder / "founder/layout.json").read_text())
        count, where = sum(layout.num_elements), "files" if b"temporary files" in founder.output() else "memory"
        print(f"{count:,} parameters, {args.learners} learners, a limit of {args.memory}, state in {where}")
        print(f"founding: {time.monotonic() - began:.0f} s, {watch.take()}", flush=True)
        resource.prlimit(founder.pid, resource.RLIMIT_DATA, (limit, limit))
        frames = encode_frames(manifest, layout, folder / "learners", args.learners)
        step_ns = outer_step_ns(manifest, layout, folder)
        print(f"the learners start after {time.monotonic() - began:.0f} s", flush=True)
        watch.start(watch.evict, 1.0)
        try:
            used = asyncio.run(replay(info, folder / "learners", frames, args, founder.pid, kids.check))
            if not used.commits:
                sys.exit(f"nothing was committed in {args.seconds:.0f} s")
        except BaseException:
            print(*founder.last_lines(), sep="\n")
            raise
        watch.is_done.set()
        commits = [each for each in read_entries(folder / "founder/chain.jsonl") if isinstance(each, Commit)]
        print(f"merging: {watch.take()}; at least {min(len(each.participants) for each in commits)} in each commit")
        report(used)
        delta_ns = (used.syncer_s * FRAGMENTS / used.commits / count * 1e9 - step_ns) / args.learners
        project(manifest, layout, step_ns, delta_ns, sum(blob.size for blob, _ in frames[0]) / count)


if __name__ == "__main__":
    main()
