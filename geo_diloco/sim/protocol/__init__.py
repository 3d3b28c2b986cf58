"""The engine of the tensor-free protocol simulator. Its invariant checkers are in `benchmarks/protocol`."""
