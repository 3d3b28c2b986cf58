"""Training data: corpus readers, shares and tokenisation."""
