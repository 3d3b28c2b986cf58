"""Measure by the clock how much sooner a fleet on home links fine-tunes a model than one machine."""
