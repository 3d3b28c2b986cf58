"""The chain of signed entries and the state folded from it."""
