"""A member of an earlier release that runs on after an upgrade starts each learner and standby by this module's name."""

import runpy

if __name__ == "__main__":
    runpy.run_module("geo_diloco.serving.program", run_name="__main__")
