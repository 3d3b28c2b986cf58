"""Measure the time per parameter of a real syncer's sweep, and of each stage of a merge. Linux only.

    python -m benchmarks.merge_cost [--checkout OTHER] [--fragments 24] [--threads 4] [--density 0.5]

The model is a Llama of 135M parameters in 24 fragments. With fewer fragments, it shrinks and they keep their size.

The stages run one at a time on one fragment, and each figure is a median. For the sweep, a real founder merges as fast
as it can. Its learners have no models: each is a process that uploads prepared frames and downloads every update, over
TLS on loopback. They share the founder's cores, and every round waits for all of them. Defences are off, because the
deltas are noise, but the founder still checks and sketches each one. The measured sweeps include a snapshot.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import statistics
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import psutil
import torch

from benchmarks.parts import crowd_learners
from benchmarks.support.replaying import Frames, ReplayingLearner, encode_frames, use_checkout
from geo_diloco.bench.harness.folder import kept_folder
from geo_diloco.bench.harness.runs import long_demo
from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.demo.processes import Children
from geo_diloco.learner.lifecycle.divergence import is_finite
from geo_diloco.learner.replica import Replica
from geo_diloco.manifest import CodecSpec, EvalSpec, RunManifest, SyncSpec
from geo_diloco.node.machine.hardware import set_threads
from geo_diloco.numerics.codecs.fragment import decode_fragment, encode_fragment
from geo_diloco.numerics.fragments import Layout, layout_from_module
from geo_diloco.numerics.merge import quick_norm
from geo_diloco.protocol.effects import ApplyUpdate, CheckContribution, Merge, MergeInput
from geo_diloco.protocol.messages import Commit, ContributionId
from geo_diloco.runtime.cgroups import num_processors
from geo_diloco.runtime.net.client import make_session
from geo_diloco.runtime.outer_state import OuterState
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.wire.urls import url_from_address

PEER = "a" * 64
STEP_S = 0.01
"""A learner's step, which is so short that the syncer sets the pace."""
REPORTED_BYTES_PER_S = 10**10
WARM_UP_SWEEPS = 1
SWEEPS = 3
ROUNDS = 5
LIMIT_S = 120.0


def manifest_for(args: argparse.Namespace) -> RunManifest:
    run = long_demo(
        hidden_size=576,
        intermediate_size=1536,
        num_hidden_layers=round(30 * args.fragments / 24),
        num_attention_heads=9,
        num_key_value_heads=3,
        vocab_size=2048 * args.fragments,
        tie_word_embeddings=True,
    )
    sync = SyncSpec(num_fragments=args.fragments, overlap_steps=0, quorum=args.learners, defences=False, buffers=())
    return replace(
        run,
        data=replace(run.data, num_shares=max(run.data.num_shares, args.learners)),
        sync=sync,
        codec_up=CodecSpec(name="sparse", density=args.density) if args.density else CodecSpec(),
        codec_up_choices=(),
        codec_down=CodecSpec(),
        evaluation=EvalSpec(every_seconds=0.0, sequences=1),
    )


class Stages:
    """A syncer's, a standby's and a learner's copy of one fragment, which go through rounds together."""

    def __init__(self, sizes: list[int], manifest: RunManifest, store: BlobStore) -> None:
        self.manifest = manifest
        self.store = store
        model = torch.nn.ParameterList(map(torch.empty, sizes))
        self.layout = layout_from_module(model, num_fragments=1)
        self.replica = Replica(model, self.layout)
        self.syncer = OuterState(self.layout, with_momentum=True, with_residual=True)
        self.standby = OuterState(self.layout, with_momentum=True, with_residual=True)
        self.learner = OuterState(self.layout, with_momentum=False, with_residual=False)
        theta = torch.randn(sum(sizes)) * 0.02
        self.replica.reset(0, theta)
        for state in (self.syncer, self.standby, self.learner):
            state.start_fragment(0, theta)
        self.times: dict[str, list[tuple[float, float]]] = defaultdict(list)
        """Each stage's seconds of the clock and of the processors, in each round."""

    @contextmanager
    def timed(self, stage: str) -> Iterator[None]:
        clock = time.perf_counter()
        processor = time.process_time()
        yield
        self.times[stage].append((time.perf_counter() - clock, time.process_time() - processor))

    def round(self) -> None:
        store, layout, spec = self.store, self.layout, self.manifest.codec_up
        version = self.syncer.version(0) + 1
        anchor = self.replica.anchor(0)
        weights = torch.from_numpy(anchor.numpy() + 1e-3 * torch.randn(len(anchor)).numpy())
        with self.timed("learner: delta"):
            delta = self.replica.sample_copy(0, weights)
        with self.timed("learner: encode and store"):
            blob = store.put(encode_fragment(delta, spec, layout, 0), syncs=False)
            quick_norm(delta)

        check = CheckContribution(ContributionId(PEER, 0, "c" * 64, version), blob)
        inputs = (MergeInput(PEER, blob, version - 1, 1.0),) * self.manifest.sync.quorum
        order = Merge(0, version, 1, version, inputs, eta=0.5, mu=0.5, codec=self.manifest.codec_down)
        with self.timed("syncer: first check of a version"):
            assert self.syncer.check(check, store.get(blob), (spec,)).ok
        with self.timed("syncer: each further check"):
            assert self.syncer.check(check, store.get(blob), (spec,)).ok
        with self.timed("syncer: one delta and outer step"):
            self.syncer.merge(replace(order, inputs=inputs[:1]), store.get, self.manifest)
        with self.timed("syncer: all deltas and outer step"):
            outcome = self.syncer.merge(order, store.get, self.manifest)
        with self.timed("syncer: store the update"):
            stored = store.put(outcome.frame)
        with self.timed("syncer: commit"):
            self.syncer.commit(0, version)

        update = ApplyUpdate(0, version, stored, outcome.state_digest, outcome.momentum_digest, 0.5, 0.5)
        with self.timed("standby: apply"):
            self.standby.apply(update, store.get(stored))
        with self.timed("learner: apply"):
            theta = self.learner.apply(update, store.get(stored))
        with self.timed("learner: decode its delta"):
            merges = [(decode_fragment(store.get(blob), layout, 0), 1e9)]
        with self.timed("learner: correction"):
            self.replica.adopt_versions(0, theta, merges, kappa=1.0, cap=2.0, copy=weights)
            assert is_finite(weights)

    def report(self) -> None:
        per_parameter = 1e9 / self.layout.num_elements[0]
        print(f"{'ns per parameter':36}{'clock':>8}{'processor':>11}")
        for stage in sorted(self.times, key=lambda stage: stage.partition(":")[0]):
            clock, processor = (
                per_parameter * statistics.median(each) for each in zip(*self.times[stage], strict=True)
            )
            print(f"{stage:36}{clock:8.2f}{processor:11.2f}", flush=True)


class EagerLearner(ReplayingLearner):
    """Reports an uplink so fast that it never skips a round, however long the syncer takes."""

    def __init__(self, crowd: crowd_learners.Crowd, number: int, frames: Frames) -> None:
        super().__init__(crowd, number, frames)
        upload = self._sources.upload

        async def upload_at_once(*arguments: object) -> int:
            await upload(*arguments, is_new=True)
            return REPORTED_BYTES_PER_S

        self._sources.upload = upload_at_once


def run_learner(info: dict, folder: Path, number: int, frames: Frames) -> None:
    async def run() -> None:
        async with make_session() as session:
            url = url_from_address(info["http"])
            crowd = await crowd_learners._fetch_run(session, url, info["run"], folder, STEP_S)
            learner = EagerLearner(crowd, number, frames)
            await asyncio.gather(learner.run(), learner.driver.wait_closed())

    asyncio.run(run())


class Reading(NamedTuple):
    entries: int
    seconds: float
    user_s: float
    system_s: float
    threads_s: dict[int, float]


def read_after(entries: int, chain: Path, pid: int, children: Children) -> Reading:
    def count() -> int:
        return chain.read_bytes().count(b"\n")

    children.wait_until(lambda: count() >= entries, lambda: "too few commits", limit_s=LIMIT_S, poll_s=0.01)
    founder = psutil.Process(pid)
    threads_s = {each.id: each.user_time + each.system_time for each in founder.threads()}
    return Reading(count(), time.monotonic(), *founder.cpu_times()[:2], threads_s)


def measure_sweeps(layout: Layout, chain: Path, pid: int, children: Children) -> None:
    first = read_after(WARM_UP_SWEEPS * layout.num_fragments + 8, chain, pid, children)
    last = read_after(first.entries + SWEEPS * layout.num_fragments, chain, pid, children)
    commits = [each for each in list(read_entries(chain))[first.entries : last.entries] if isinstance(each, Commit)]
    per_parameter = 1e9 / sum(layout.num_elements[each.fragment] for each in commits)
    deltas = statistics.mean(len(each.participants) for each in commits)
    threads_s = [seconds - first.threads_s.get(thread, 0.0) for thread, seconds in last.threads_s.items()]
    busiest = ", ".join(f"{per_parameter * seconds:.1f}" for seconds in sorted(threads_s, reverse=True)[:6])
    print(f"the syncer's sweep, over {len(commits)} commits of {deltas:g} deltas, in ns per parameter:")
    print(f"  clock           {per_parameter * (last.seconds - first.seconds):6.1f}")
    print(f"  user time       {per_parameter * (last.user_s - first.user_s):6.1f}")
    print(f"  system time     {per_parameter * (last.system_s - first.system_s):6.1f}")
    print(f"  busiest threads   {busiest}")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--checkout", type=Path, help="measure the package of this other version")
    parser.add_argument("--fragments", type=int, default=24)
    parser.add_argument("--learners", type=int, default=8)
    parser.add_argument("--threads", type=int, default=num_processors())
    parser.add_argument("--density", type=float, help="upload sparse deltas of this density instead of int4")
    parser.add_argument("--keep", type=Path, help="keep the run and its log in this folder")
    return parser.parse_args()


def main() -> None:
    args = parse_arguments()
    use_checkout(args.checkout)
    manifest = manifest_for(args)
    with (
        multiprocessing.get_context("fork").Pool(args.learners) as learners,  # forks before there are threads
        kept_folder(args.keep, prefix="geo-diloco-cost-") as folder,
        Children(folder, settings={"port_mapping": "false", "dht_host": "none"}) as children,
    ):
        (folder / "run.toml").write_text(toml_from_manifest(manifest), "utf-8")
        flags = f"--run-dir={folder / 'founder'}", f"--threads={args.threads}", "--host=127.0.0.1", "--port=0"
        founder = children.start("founder", "start", str(folder / "run.toml"), *flags, "--device=cpu", "--json")
        set_threads(args.threads)
        store = BlobStore(folder / "stages")
        compiling = Stages([1 << 20], manifest, store)
        compiling.round()
        compiling.round()

        info = children.wait_ready(founder, "invite", limit_s=LIMIT_S)
        layout = Layout.from_json((folder / "founder/layout.json").read_text())
        print(f"{sum(layout.num_elements):,} parameters, {args.learners} learners, {args.threads} threads")
        stages = Stages([spec.num_elements for spec in layout.of(0)], manifest, store)
        for _ in range(ROUNDS):
            stages.round()
        stages.report()

        for number, frames in enumerate(encode_frames(manifest, layout, folder / "learners", args.learners)):
            learners.apply_async(run_learner, (info, folder / "learners", number, frames), error_callback=print)
        try:
            measure_sweeps(layout, folder / "founder/chain.jsonl", founder.pid, children)
        finally:
            learners.terminate()


if __name__ == "__main__":
    main()
