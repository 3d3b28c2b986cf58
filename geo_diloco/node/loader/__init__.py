"""A peer's data loader: it opens the run's corpus and reads the leased shares ahead of training."""
