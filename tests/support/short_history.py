"""The command line, with a chain, tape and log so short that a test sees them compacted and rotated.

On Windows, the console is closed when the file that TEST_CLOSE_CONSOLE names appears.
"""

import os
import sys
import threading
import time

from geo_diloco.__main__ import main
from geo_diloco.common import observability
from geo_diloco.node.roles import base
from geo_diloco.node.services import compaction
from geo_diloco.runtime.storage import snapshots
from tests.support.systems import CTRL_CLOSE_EVENT, deliver_console_event


def close_console_on(path):
    while not os.path.exists(path):
        time.sleep(0.1)
    deliver_console_event(CTRL_CLOSE_EVENT)


if __name__ == "__main__":
    base.ENTRIES_KEPT = 48
    base.TAPE_BYTES_KEPT = 256 << 10
    compaction.COMPACT_FROM = 0
    snapshots.SAVE_EVERY_COMMITS = 8
    observability.LOG_SEGMENT_BYTES = 4 << 10
    if sys.platform == "win32":
        threading.Thread(target=close_console_on, args=(os.environ["TEST_CLOSE_CONSOLE"],), daemon=True).start()
    main()
