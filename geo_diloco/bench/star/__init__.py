"""Benchmarks of whole runs over shaped links."""
