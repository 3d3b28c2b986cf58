"""A race to a target loss against other tools. docs/reference/race.md describes the method."""
