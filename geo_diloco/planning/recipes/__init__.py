"""Choose a new run's settings and write its manifest, for `init` and `preview`."""
