"""The commands that inspect or change an existing run, such as `status`, `export`, `amend` and `restore`."""
