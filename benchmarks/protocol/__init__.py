"""The invariant checkers, hostile peers and scenarios that run on the engine in `geo_diloco.sim.protocol`."""
