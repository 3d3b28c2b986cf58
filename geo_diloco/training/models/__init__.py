"""Model construction, hub access and export."""
