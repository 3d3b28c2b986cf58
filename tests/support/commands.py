"""Run the package's commands as processes."""

import os

from tests.support.forks import PYTHON

CLI = [PYTHON, "-m", "geo_diloco"]
ONLINE = {key: value for key, value in os.environ.items() if not key.endswith("_OFFLINE")}
