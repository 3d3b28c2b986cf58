"""What the usual names of columns mean. Nothing here reads a row into a record.

Runs that store no description of their rows depend on these meanings, so a new name or rule belongs in `guessing`.
"""
