"""Turn what a user asks of `init` or `finetune` into a run's manifest."""
