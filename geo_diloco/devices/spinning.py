"""Keep the idle threads of a founder and a learner on one machine from taking each other's processors.

After each operation, the threads of GNU OpenMP, which torch uses on Linux, spin 300,000 times before they sleep. If
another process needs a core, each small operation then waits for a time slice.
"""

from __future__ import annotations

import os

SPINS = 10_000


def spin_settings() -> dict[str, str]:
    """Return the variables to set before torch is imported. The user's own choice stays."""
    is_chosen = "GOMP_SPINCOUNT" in os.environ or "OMP_WAIT_POLICY" in os.environ
    return {} if is_chosen else {"GOMP_SPINCOUNT": str(SPINS)}
