"""Training data: corpus readers, shares, tokenisation and chats."""
