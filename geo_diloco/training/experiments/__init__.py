"""Baselines and a toy model, which only the simulators and benchmarks use."""
