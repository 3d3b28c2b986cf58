"""Give the open run a bucket behind nginx, on a machine of its own, and let both fail in the middle of the run."""

from __future__ import annotations

import itertools
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.support.bucket import S3_VARIABLES, Nginx, SeaweedFS
from benchmarks.volunteers.machines import Machines

BUCKET_MACHINE = "bucket"
PATH = "public/run"
DAMAGE_AT_S = 400
"""All of the run's published files are overwritten, shortly before six volunteers join at once and need them."""
KILL_AT_S = 560
DOWN_S = 30
"""After this long SeaweedFS is started again, which takes it some seconds."""


class FailingBucket:
    def __init__(self, machines: Machines, bucket: SeaweedFS, nginx: Nginx) -> None:
        self._machines = machines
        self._bucket = bucket
        self._events = [(DAMAGE_AT_S, self._damage), (KILL_AT_S, bucket.kill), (KILL_AT_S + DOWN_S, bucket.start)]
        self.flags = ("--publish", bucket.url(PATH), "--public-url", f"{nginx.url}/run")

    def advance(self, seconds: float) -> None:
        """Begin the event that is due. It runs beside the caller, whose volunteers must keep to their times."""
        if self._events and self._events[0][0] <= seconds:
            threading.Thread(target=self._run, args=(self._events.pop(0)[1],)).start()

    def _run(self, event) -> None:
        with self._machines.inside(BUCKET_MACHINE):
            event()

    def _damage(self) -> None:
        for path, size in self._bucket.sizes(f"{PATH}/files").items():
            self._bucket.write(path, bytes(size))


@contextmanager
def failing_bucket(root: Path, machines: Machines) -> Iterator[FailingBucket]:
    """Call it before the first command starts, so that all inherit the credentials."""
    os.environ.update(S3_VARIABLES)
    folder = root / BUCKET_MACHINE
    folder.mkdir()
    ports = itertools.count(8300)
    host = machines.address(BUCKET_MACHINE)
    bucket = SeaweedFS(folder, {"other": b"data"}, ports.__next__, host)
    nginx = Nginx(folder, f"proxy_pass {bucket.endpoint}/public/;", 80, host)
    try:
        with machines.inside(BUCKET_MACHINE):
            bucket.start()
            nginx.start()
        yield FailingBucket(machines, bucket, nginx)
    finally:
        nginx.kill()
        bucket.kill()
