"""The command line, with a chain, tape and log so short that a test sees them compacted and rotated.

On Windows, it has the console of `console.py`.
"""

import os
import sys

from geo_diloco.__main__ import main
from geo_diloco.common import observability
from geo_diloco.common.machine_settings import UNSUPERVISED_VARIABLE
from geo_diloco.node.roles import base
from geo_diloco.node.services import compaction
from geo_diloco.runtime.storage import snapshots
from tests.support.console import follow_console

if __name__ == "__main__":
    base.ENTRIES_KEPT = 48
    base.TAPE_BYTES_KEPT = 256 << 10
    compaction.COMPACT_FROM = 0
    snapshots.SAVE_EVERY_COMMITS = 8
    observability.LOG_SEGMENT_BYTES = 4 << 10
    if sys.platform == "win32":
        os.environ[UNSUPERVISED_VARIABLE] = "1"  # a child would have neither these changes nor that console
        follow_console()
    main()
