"""A node's background tasks: snapshots, chain compaction, peer lookup, progress lines and statistics."""
