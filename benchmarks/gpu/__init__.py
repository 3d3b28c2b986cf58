"""Training on one GPU, beside a tuned loop and TRL."""
