"""The files of a run folder, its lock, and the list of this machine's run folders."""
