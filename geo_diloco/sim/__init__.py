"""Deterministic simulators: a seed reproduces a run event for event.

Only `sim.train` uses tensors. See docs/design/architecture.md.
"""
