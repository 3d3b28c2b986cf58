"""What scripts and commands call to run a peer: `join`, `found`, `Peer`, `Founder` and `Standby`."""
