"""Commands that monitor a run or diagnose this machine."""
