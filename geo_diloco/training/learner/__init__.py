"""`Learner`, which ties any training loop to the run: it samples deltas, adopts updates and sets the learning rate."""
