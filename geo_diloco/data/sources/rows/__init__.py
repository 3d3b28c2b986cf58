"""Turn the rows of a table into records, as a `RowSpec` says.

Nothing here chooses a field. Stored runs depend on what a description means, so a change must not alter the record of a
row that was read before. New behaviour needs a new key.
"""
