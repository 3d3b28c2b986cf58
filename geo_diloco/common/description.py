"""What the scripts of a run say about their model and data, beyond the manifest (docs/reference/formats.md).

A description has parts, and each part is a table of JSON values. The run takes a part from the first learner that
states it. Whoever uses a part must still check its keys, because any learner may have written it.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from geo_diloco.errors import DataError, ModelError, RemoteProtocolError

Description = dict[str, dict[str, Any]]

DESCRIPTION_BYTES_MAX = 256 << 10
"""The limit on all parts together. The largest is usually a chat template."""
DEPTH_MAX = 8
MODEL_PARTS = ("config", "problem", "generation", "tokenizer", "processor", "embedding")
"""The parts on which all learners must agree."""
PARTS = (*MODEL_PARTS, "wrapper", "data")
_UNCHANGED = "as in the run's initial model"
_SHOWN_MAX = 3
_OWN_DATA = "if each machine has its own part of the data, pass own_data=True to attach_trainer or sampler"


def description_bytes(description: Description) -> bytes:
    return json.dumps(description, sort_keys=True, separators=(",", ":")).encode()


def parse_description(data: bytes) -> Description:
    """Return the parts that this release knows. Raises RemoteProtocolError."""
    if len(data) > DESCRIPTION_BYTES_MAX:
        raise RemoteProtocolError(f"a description has {len(data):,} bytes, and the limit is {DESCRIPTION_BYTES_MAX:,}")
    try:
        parts = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise RemoteProtocolError(f"a description is not JSON: {error}") from error
    is_tables = isinstance(parts, dict) and all(isinstance(each, dict) for each in parts.values())
    if not is_tables or not _is_shallow(parts, DEPTH_MAX):
        raise RemoteProtocolError(f"a description must be a table of tables, at most {DEPTH_MAX} levels deep")
    return {name: parts[name] for name in PARTS if name in parts}


def _is_shallow(value: object, depth: int) -> bool:
    if not isinstance(value, dict | list):
        return True
    items = value.values() if isinstance(value, dict) else value
    return depth > 0 and all(_is_shallow(item, depth - 1) for item in items)


def model_differences(own: Description, run: Description) -> list[str]:
    """Describe each setting of the model that differs, in the parts that both state."""
    found = []
    for name in MODEL_PARTS:
        if name in own and name in run:
            for key in sorted(own[name].keys() | run[name].keys()):
                if _json(own[name], key) != _json(run[name], key):
                    found.append(_difference(name, key, _json(own[name], key), _json(run[name], key)))
    return found


def _json(part: Mapping[str, Any], key: str) -> str:
    return json.dumps(part[key], sort_keys=True) if key in part else _UNCHANGED


def _difference(part: str, key: str, here: str, there: str) -> str:
    owner = "config" if part == "problem" else part
    return f"the {owner}'s {key!r:.60} is {here:.120} here and {there:.120} in the run"


def check_agreement(own: Description, run: Description) -> None:
    """Raise ModelError if a script's model means something else than the run's, and DataError for its rows."""
    if differences := model_differences(own, run):
        more = len(differences) - _SHOWN_MAX
        listed = ", and ".join(differences[:_SHOWN_MAX]) + (f", and {more} more" if more > 0 else "")
        raise ModelError(
            f"this script's model is not the one that the run's first learner described: {listed}",
            remedy="give this script the run's values, or found a new run for it",
        )
    if "data" in own and "data" in run:
        _check_rows(own["data"], run["data"])


def _check_rows(here: Mapping[str, Any], there: Mapping[str, Any]) -> None:
    if "reader" in here and here["reader"] != there.get("reader"):
        raise DataError(
            "the run cannot divide a stream or a custom sampler's rows, so this learner would train on the same rows "
            "as the first one",
            remedy=f"use a data set with a length and the default sampler; {_OWN_DATA}",
        )
    differs = {key for key in here.keys() & there.keys() if here[key] != there[key]}
    if "rows" in differs:
        problem = f"this script's data set has {here['rows']!r:.20} rows, and the first learner's {there['rows']!r:.20}"
    elif "digest" in differs:
        problem = "this script's rows, or their order, differ from the first learner's"
    else:
        return
    raise DataError(
        f"{problem}, so one learner would train on the rows that another evaluates",
        remedy=f"use the same files, and give every shuffle and split a seed; {_OWN_DATA}",
    )


def data_warning(own: Description, run: Description) -> str | None:
    """Return how a script's length differs from the first learner's, if it does."""
    here = own.get("data", {}).get("samples")
    there = run.get("data", {}).get("samples")
    if here is None or there is None or here == there:
        return None
    return (
        f"alone, this script would train {here!r:.20} samples, and the first learner's {there!r:.20}; the run takes "
        "the median, so give all scripts the same epochs or steps"
    )
