"""Pure functions over tensors: fragments, codecs, merging, the outer step and adoption.

Every peer must compute identical bits, so this package has no clock, I/O, logging or global random state, and keeps
only scratch buffers and helper threads between calls.
The formulas are in docs/design/numerics.md.
"""
