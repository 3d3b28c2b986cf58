"""Client tools, which act on a run or examine a machine without being a peer."""
