"""Effect handlers, by role."""
