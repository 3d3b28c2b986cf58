"""The local machine and its resources."""
