"""Schedule, write and read the backups of a run at an fsspec location. `tools/admin/restore.py` restores them."""
