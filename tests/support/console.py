"""The command line on Windows, with a console that a test on Linux controls.

The event is delivered whose number is the name of a new file in the folder TEST_CONSOLE.
"""

import os
import threading
import time
from pathlib import Path

from geo_diloco.__main__ import main
from tests.support.systems import deliver_console_event


def follow_console():
    def deliver(folder):
        while True:
            for request in folder.glob("*"):
                request.unlink()
                deliver_console_event(int(request.name))
            time.sleep(0.1)

    threading.Thread(target=deliver, args=(Path(os.environ["TEST_CONSOLE"]),), daemon=True).start()


def send_console_event(folder, event):
    folder.mkdir(exist_ok=True)
    (folder / str(event)).touch()


if __name__ == "__main__":
    follow_console()
    main()
