"""The tensor-free protocol simulator and its invariant checkers."""
