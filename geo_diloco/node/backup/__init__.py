"""Backups of a run at an fsspec location. `roles/backups.py` schedules them and `admin/restore.py` restores them."""
