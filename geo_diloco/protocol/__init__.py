"""The I/O-free core. `peer.PeerMachine` is the entry point; docs/design/protocol.md has the rules."""
