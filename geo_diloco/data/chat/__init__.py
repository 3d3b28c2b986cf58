"""Turn conversations into packed training examples with loss masks."""
