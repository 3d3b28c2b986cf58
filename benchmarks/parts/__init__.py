"""Benchmarks of single parts of a run, such as a codec, a merge or a failover."""
