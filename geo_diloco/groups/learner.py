"""A member of an earlier release that outlives an upgrade starts its learners and standbys by this module's name."""

import runpy

if __name__ == "__main__":
    runpy.run_module("geo_diloco.serving.program", run_name="__main__")
