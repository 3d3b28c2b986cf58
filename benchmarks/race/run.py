"""Run the heats of the race that have no stored result. Needs root, for network namespaces."""

from __future__ import annotations

import argparse
import json
import shutil
import signal
import sys
import tempfile
import threading
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

import torch

from benchmarks.race import plan
from benchmarks.race.heat import HeatError, Venue, run_heat
from benchmarks.race.report import describe
from benchmarks.race.task import write_corpus
from benchmarks.support.namespaces import why_no_namespaces


def missing_heats(
    track: plan.Track, stage: str, results: Path, tools: Collection[str], conditions: Collection[str]
) -> list[plan.Heat]:
    records = plan.read_records(results)
    heats = plan.trial_heats(track) if stage == "trials" else plan.final_heats(track, records)
    return [
        heat for heat in heats if heat.tool in tools and heat.condition in conditions and heat.result(records) is None
    ]


def run_heats(heats: Sequence[plan.Heat], venue: Venue, jobs: int, store: Path) -> None:
    """Run heats side by side, and append each record to `store`. A heat's folder is kept unless all went well."""
    with ThreadPoolExecutor(jobs) as pool:
        folders = [venue.corpus.parent / f"{n}-{heat.tool}-{heat.condition}" for n, heat in enumerate(heats)]
        started = {pool.submit(run_heat, heat, venue, path): path for heat, path in zip(heats, folders, strict=True)}
        for future in as_completed(started):
            folder = started[future]
            try:
                record = future.result()
            except HeatError as exc:
                print(f"{folder.name}: {exc}", file=sys.stderr)
                continue
            with store.open("a", encoding="utf-8") as file:
                file.write(json.dumps(record, separators=(",", ":")) + "\n")
            print(f"{folder.name}: {describe(record)}, {record['late_share']:.1%} of the steps late", flush=True)
            if not record["crashes"]:
                shutil.rmtree(folder)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.race.run", description=__doc__)
    parser.add_argument("track", choices=plan.TRACKS)
    parser.add_argument("stage", choices=("trials", "finals"))
    parser.add_argument("--rivals", default=sys.executable, help="a Python that has the extra `race`")
    parser.add_argument("--tool", action="append", choices=plan.PROGRAMS, help="default: all")
    parser.add_argument("--condition", action="append", choices=plan.CONDITIONS, help="default: all of the track")
    parser.add_argument("--jobs", type=int, default=4, choices=range(1, 17), metavar="N", help="heats at a time")
    parser.add_argument("--results", type=Path, help="default: the track's folder in benchmarks/race/results")
    asked = parser.parse_args(arguments)
    track = plan.TRACKS[asked.track]
    results = asked.results or plan.RESULTS / asked.track
    tools = asked.tool or list(plan.PROGRAMS)
    conditions = asked.condition or track.conditions
    python = shutil.which(asked.rivals)
    if python is None:
        parser.error(f"--rivals {asked.rivals}: no such program; benchmarks/race/README.md describes the set-up")
    if reason := why_no_namespaces():
        parser.error(reason)
    records = plan.read_records(results)
    chosen = [plan.final_settings(track, tool, condition, records) for tool in tools for condition in conditions]
    if asked.stage == "finals" and None in chosen:
        parser.error("the rivals' finals take their settings from the trials, so run the stage `trials` first")
    torch.set_num_threads(1)
    results.mkdir(parents=True, exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix="geo-diloco-race-"))
    python = str(Path(python).absolute())
    venue = Venue(track=track, corpus=folder / "corpus.npy", rivals_python=python, stop=threading.Event())
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: venue.stop.set())
    write_corpus(venue.corpus)
    wanted = track, asked.stage, results, tools, conditions
    run_heats(missing_heats(*wanted), venue, asked.jobs, results / f"{asked.stage}.jsonl")
    venue.corpus.unlink()
    if any(folder.iterdir()):
        print(f"the logs of heats that failed or had a crash are in {folder}", file=sys.stderr)
    else:
        folder.rmdir()
    if left := missing_heats(*wanted):
        print(f"{len(left)} heats have no result that counts; repeat the command", file=sys.stderr)
    return 1 if left else 0


if __name__ == "__main__":
    sys.exit(main())
