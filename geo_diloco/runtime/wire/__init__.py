"""Signed messages, identities, proofs and invites."""
