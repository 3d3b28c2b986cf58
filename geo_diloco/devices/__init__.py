"""The device that a model is on: its abilities, its memory, and copies to and from it."""
