"""A bootstrap's relay, which joins clients to founders and standbys that accept no connections."""
