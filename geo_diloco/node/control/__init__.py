"""Local control of a running peer: commands, pause conditions, limits and the deadline for leaving."""
