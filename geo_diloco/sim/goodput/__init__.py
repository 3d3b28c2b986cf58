"""Goodput and uptime of training methods on machines that fail."""
