"""Ask a finished model, for `chat` and `evaluate`."""
