"""How stored runs without a `RowSpec` choose and read the columns of a table.

This code is frozen: a change would alter the tokens of stored runs. A new run follows the `RowSpec` that it states.
"""
