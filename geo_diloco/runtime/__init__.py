"""I/O adapters for the protocol core: network, disk, keys and peer discovery."""
