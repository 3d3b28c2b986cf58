"""The command line. Commands import their implementation only when they run, so that `--help` is quick."""
