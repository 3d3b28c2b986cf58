"""What `start`, `finetune` and `join` do: serve a run, with or without a group, and take part in one."""
