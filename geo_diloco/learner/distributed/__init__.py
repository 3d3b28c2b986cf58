"""One learner on several `torch.distributed` ranks."""
