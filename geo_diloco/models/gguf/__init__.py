"""Write an export as a GGUF file, with llama.cpp's own converter."""
