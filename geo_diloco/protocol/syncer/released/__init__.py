"""The planner of version 0.6.0, which decided inside the core. Only the replay of its tapes runs it.

Do not change a rule or a constant here, because those tapes would diverge. Live runs are planned by `planning/rules/`.
"""
