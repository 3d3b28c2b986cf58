"""Take a fine-tune from its manifest to its exported model."""
