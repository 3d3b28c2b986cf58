"""A member of 0.12.0 starts each learner by this module's name."""

import runpy

if __name__ == "__main__":
    runpy.run_module("geo_diloco.serving.program", run_name="__main__")
