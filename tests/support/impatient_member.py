"""The command line with a member's waits shortened, and its learner, which records a digest of each batch."""

import hashlib
import os
import sys

from geo_diloco.__main__ import main
from geo_diloco.groups import site
from geo_diloco.node.processes import attempts, process
from geo_diloco.serving import program

BATCHES_VARIABLE = "TEST_BATCHES"
"""Names the file of rank 0's batches."""


def record_batches():
    from geo_diloco.learner.loop import builtin

    batches = builtin._batches

    def recorded(peer):
        for batch in batches(peer):
            digest = hashlib.sha256(batch.numpy().tobytes()).hexdigest()
            with open(os.environ[BATCHES_VARIABLE], "a") as file:
                print(os.getpid(), peer._learner.num_steps + 1, digest, file=file)
            yield batch

    builtin._batches = recorded


if __name__ == "__main__" and "join" in sys.argv:
    attempts.RETRY_MAX_S = 2.0
    process.STOPPED_S = site.STRAGGLER_S = 2.0
    site.NODE_SILENT_S = 15.0
    process.PROGRAM = "tests.support.impatient_member"
    main()
elif __name__ == "__main__":
    if os.environ.get("RANK") == "0":
        record_batches()
    program.main()
