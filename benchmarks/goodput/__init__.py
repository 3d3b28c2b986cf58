"""Compare the model of `simulate goodput` with the paper, and fit its constants."""
