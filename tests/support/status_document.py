"""A run's status, as `status --json` prints it."""

from __future__ import annotations

from typing import Any

from geo_diloco.manifest import RunId

RUN = RunId("0f" * 20)
STATUS: dict[str, Any] = {
    "run": RUN,
    "name": "a\x1b[31mrun",
    "peer": "ab" * 32,
    "role": "syncer",
    "term": 1,
    "seq": 7,
    "finished": False,
    "heldout": [[1, 5.6, 0.0], [7, 2.1, 30.0]],
    "tokens_total": 1000,
    "commits": 5,
    "progress": 0.25,
    "rules": {"quorum": {"value": 2, "amended_at": 41}, "eta": {"value": 0.7, "amended_at": None}},
    "learners": [
        {
            "peer": "cd" * 32,
            "host": "box",
            "connected": False,
            "step": 24,
            "tokens": 3072,
            "tokens_per_s": 900.4,
            "loss": None,
            "step_time_ms": 1.0,
            "doing": "training",
            "doing_code": "training",
        }
    ],
    "rounds": [
        {
            "round": 3,
            "fragment": 2,
            "version": 1,
            "participants": 3,
            "live": 4,
            "quorum_wait_ms": 12,
            "grace_ms": 8,
            "reason": "all expected delivered",
        }
    ],
    "waiting": [{"fragment": 1, "reason": "quorum: 0 of 1", "reason_code": "below_quorum"}],
    "bytes_in": 10,
    "bytes_out": 20,
    "bytes_per_param_up": 0.4,
    "bytes_per_param_down": 0.5,
    "uptime_s": 31.0,
}
