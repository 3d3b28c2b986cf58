"""How releases up to 0.6.0 chose and read the columns of a table.

This code is frozen: a change would alter the tokens of stored runs. A new run follows the `RowSpec` that it states.
"""
