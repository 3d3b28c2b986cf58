"""The learner of `finetune` and of a member, with the changes that `command.py` makes to that of `join`."""

import os
import sys
from pathlib import Path

from geo_diloco.serving.program import main
from tests.journeys.command import GPU_VARIABLE, STEPS_VARIABLE, hide_hivemind, limit_training, name_machine

if __name__ == "__main__":
    name_machine()
    hide_hivemind()
    if "RANK" in os.environ:
        from geo_diloco.node.api import ranks

        ranks.FOLDER_WAIT_S = float("inf")  # so that a needless wait fails the test
    if GPU_VARIABLE in os.environ:
        from tests.journeys import gpu

        gpu.use_card()
        gpu.disturb_measurements()
    if not sys.argv[1:]:
        limit_training(Path(os.environ[STEPS_VARIABLE]))
    main()
