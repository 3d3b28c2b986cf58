"""Make a founder too slow to measure the held-out loss."""

import time


def take_an_hour(model, measure):
    """Stands in for `EvaluationModel.loss`."""
    for _ in range(36_000):
        time.sleep(0.1)
        model.check_interrupt()
