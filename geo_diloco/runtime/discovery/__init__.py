"""Peer discovery through the DHT and remembered contacts."""
