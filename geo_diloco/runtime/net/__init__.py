"""The HTTP client, control connections and connection limits."""
