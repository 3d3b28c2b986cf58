"""The built-in training loop of `geo-diloco join`: its optimizer, micro-batches and precision."""
