"""Processes, folders and links that benchmarks and the demo share."""
