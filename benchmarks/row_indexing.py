"""Time the indexing of a million examples with templates and `each`, as a ratio to named columns.

    python -m benchmarks.row_indexing [--rows N] [--repeats N]

Indexing is what `start` does: it discovers the file, and reads and digests every chunk. Times are processor seconds.
"""

from __future__ import annotations

import argparse
import json
import statistics
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Any

from geo_diloco.data.index import FileList, IndexBuilder
from geo_diloco.data.sources import Location, discover
from geo_diloco.manifest import ChatSpec, DataSpec, RowSpec

CASES: dict[str, tuple[int | None, dict[str, Any]]] = {
    "named columns": (None, {"prompt_field": "asked", "answer_field": "told"}),
    "templates": (None, {"rows": (RowSpec(prompt="{topic}: {asked}", answer="{told}"),)}),
    "each, 1 item a row": (1, {"rows": (RowSpec(each="page.items", prompt="{topic}: {asked}", answer="{told}"),)}),
    "each, 5 items a row": (5, {"rows": (RowSpec(each="page.items", prompt="{topic}: {asked}", answer="{told}"),)}),
}
"""The items in a row, if it is nested, and the settings that read it."""


def write_rows(path: Path, count: int, items: int | None) -> None:
    def pair(number: int) -> dict[str, str]:
        return {"asked": f"Where is lamp {number} kept?", "told": f"Lamp {number} is on the top shelf of the loft."}

    with path.open("w") as file:
        for first in range(0, count, items or 1):
            content = {"page": {"items": [*map(pair, range(first, first + items))]}} if items else pair(first)
            print(json.dumps({"topic": "lamps", **content}), file=file)


def index_seconds(path: Path, settings: dict[str, Any]) -> float:
    began = time.process_time()
    spec = DataSpec(source=str(path), chat=ChatSpec(), **settings)
    builder = IndexBuilder(FileList.of(discover(Location(spec.source), spec)), spec)
    with closing(builder.reader):
        builder.build(16, scan=True)
    return time.process_time() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    seconds: dict[str, list[float]] = {name: [] for name in CASES}
    with tempfile.TemporaryDirectory() as folder:
        paths = {items: Path(folder, f"rows{items}.jsonl") for items, _ in CASES.values()}
        for items, path in paths.items():
            write_rows(path, options.rows, items)
        for _ in range(options.repeats):
            for name, (items, settings) in CASES.items():
                seconds[name].append(index_seconds(paths[items], settings))
    named = statistics.median(seconds["named columns"])
    for name, times in seconds.items():
        print(f"{name:<22}{statistics.median(times):6.1f} s {statistics.median(times) / named:6.2f}")


if __name__ == "__main__":
    main()
