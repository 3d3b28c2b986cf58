"""This machine's hardware: its GPUs and memory, and the choice of a device and a build of torch."""
