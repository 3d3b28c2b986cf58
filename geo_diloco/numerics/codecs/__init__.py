"""Codecs that encode a fragment as a frame."""
