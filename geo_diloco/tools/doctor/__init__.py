"""The checks of `doctor`, on a machine and its path to a run. Only child processes import torch."""
