"""Build, load and export models, with their LoRA adapters, fast kernels and loss."""
