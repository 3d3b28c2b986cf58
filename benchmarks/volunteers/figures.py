"""Print and store the figures of an open run, from the folder that `benchmarks.volunteers.run` has left.

    python -m benchmarks.volunteers.figures FOLDER

The run's earlier line in the results is replaced, as is needed after one machine was measured at another budget.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from statistics import median
from typing import Any

from transformers import AutoModelForCausalLM

from benchmarks.volunteers import history
from benchmarks.volunteers.job import TinyJob
from benchmarks.volunteers.outcomes import VisitOutcome, read_outcomes
from benchmarks.volunteers.traffic import traffic_figures
from benchmarks.volunteers.worth import losses_alone, worth_of

RESULTS = Path(__file__).with_name("results.jsonl")
SUMMARY = """\
version {version}, at a median load of {load}
in {seconds} s, {present} volunteers were present and {training} training on average, at {tokens_per_s:,} tokens/s each
loss on unseen text: {loss}, after {tokens:,} tokens
worth beside one machine at its best rate: {worth}
worth beside one machine at the default rate: {worth_at_default_rate}
worth as status claimed it: {claimed_worth} in the median, and {claimed_worth_mean} in the mean over the run
trained tokens merged: {merged_percent}%
first merge of newcomers: {newcomer_s} s in the median, and never for {newcomers_unmerged} of {newcomers}
first merge of returners, in seconds (None is never): {returner_s}
largest jump of the peak rate: {rate_jump_percent}%
largest rise of the held-out loss over its best: {loss_rise_percent}%
healthy since the first merge: {healthy_percent}% of the time; seconds by state: {health_seconds}
progress fell: {progress_fell}
changes of the plan: {plan_changes}; {plan}
volunteers told to rest: {rested}
setbacks on the card: {setbacks}
with a bucket: {is_published}; the servers sent {server_megabytes} MB in all, and in blobs {blob_megabytes}
copies that they sent of each blob: {copies}"""


def merge_figures(outcomes: list[VisitOutcome]) -> dict[str, Any]:
    newcomers = [each.first_merge_s for each in outcomes if not each.is_return]
    waits = [each for each in newcomers if each is not None]
    return {
        "merged_percent": round(
            100 * sum(each.merged for each in outcomes) / sum(each.trained for each in outcomes), 1
        ),
        "newcomer_s": median(waits) if waits else None,
        "newcomers": len(newcomers),
        "newcomers_unmerged": newcomers.count(None),
        "returner_s": {each.visit.machine: each.first_merge_s for each in outcomes if each.is_return},
    }


def worth_figures(job: TinyJob, outcomes: list[VisitOutcome]) -> dict[str, Any]:
    """The unit is a machine of the volunteers' average speed, which trains from the first join to the last exit."""
    export = job.root / history.EXPORT
    facts = json.loads((export / "geo_diloco.json").read_text())
    loss = job.score(AutoModelForCausalLM.from_pretrained(export))
    seconds = max(each.left for each in outcomes) - min(each.joined for each in outcomes)
    training_s = sum(each.training_s for each in outcomes)
    tokens_per_s = sum(each.trained for each in outcomes) / training_s
    return {
        "seconds": round(seconds),
        "present": round(sum(each.left - each.joined for each in outcomes) / seconds, 1),
        "training": round(training_s / seconds, 1),
        "tokens_per_s": round(tokens_per_s),
        "tokens": facts["tokens"],
        "loss": loss,
        "worth": worth_of(loss, losses_alone(job.digest), tokens_per_s * seconds),
        "worth_at_default_rate": worth_of(loss, losses_alone(job.digest, rate=1.0), tokens_per_s * seconds),
        "setbacks": facts.get("setbacks", []),
    }


def visit_lines(outcomes: list[VisitOutcome]) -> list[str]:
    def wait(seconds: float | None) -> str:
        return "never" if seconds is None else f"{seconds:.0f}"

    rows = (
        f"{each.visit.machine:12} {each.left - each.joined:7.0f}  {each.end:8} {wait(each.first_step_s):>11}"
        f" {wait(each.first_merge_s):>12} {each.trained:9,} {each.merged:9,} {each.received_bytes / 1e6:13.1f}"
        for each in outcomes
    )
    return ["machine      seconds  end       first step  first merge   trained    merged  MB in so far", *rows]


def store(result: dict[str, Any], results: Path) -> None:
    lines = results.read_text().splitlines() if results.exists() else []
    others = [line for line in lines if json.loads(line)["began_at"] != result["began_at"]]
    results.write_text("".join(f"{line}\n" for line in [*others, json.dumps(result)]))


def report(root: Path, results: Path) -> None:
    job = TinyJob(root)
    record = json.loads((root / history.RECORD).read_text())
    sightings = history.read_sightings(root)
    statuses = [each.status for each in sightings if each.status]
    outcomes = read_outcomes(root, record["visits"], sightings)
    result = {
        "version": statuses[0]["version"],
        "began_at": record["began_at"],
        "load": record["load"],
        "job": job.digest,
        "is_published": record["is_published"],
        "server_megabytes": record["server_megabytes"],
        **traffic_figures(root),
        **worth_figures(job, outcomes),
        **merge_figures(outcomes),
        **history.plan_figures(statuses),
        **history.health_figures(sightings),
        "loss_rise_percent": history.largest_loss_rise(statuses),
        "progress_fell": history.has_progress_fallen(statuses),
    }
    print(*visit_lines(outcomes), "", SUMMARY.format(**result), sep="\n")
    if not losses_alone(job.digest):
        print(f"One machine has no results on this corpus. Run `python -m benchmarks.volunteers.alone {root}` first.")
    store(result, results)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--results", type=Path, default=RESULTS)
    options = parser.parse_args()
    report(options.folder.absolute(), options.results)


if __name__ == "__main__":
    main()
