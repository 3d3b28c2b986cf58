"""A race to a target loss against other tools. benchmarks/race/README.md describes the method."""
