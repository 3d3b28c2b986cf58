"""Run `python -m benchmarks.goodput`."""

from benchmarks.goodput.command import app
from geo_diloco.__main__ import begin_to_listen
from geo_diloco.cli.app import main

if __name__ == "__main__":
    begin_to_listen("simulate")
    main(app, "python -m benchmarks.goodput")
