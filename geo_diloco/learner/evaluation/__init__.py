"""Measure a model: its held-out loss and its answers to the manifest's prompts."""
