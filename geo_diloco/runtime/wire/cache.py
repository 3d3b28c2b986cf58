"""Name and encrypt the pieces of blobs that a relay caches.

A server derives a name and a key for each blob from a secret that never leaves its process. It gives them only to
clients that may download that blob, so a peer that loses its access can read no later one. The relay sees the name and
the ciphertext. See docs/design/transport.md.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from blake3 import blake3
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from geo_diloco.errors import RemoteProtocolError
from geo_diloco.manifest import Digest

NAME_BYTES = 16
KEY_BYTES = 32
CACHE_KEY_BYTES = NAME_BYTES + KEY_BYTES
TAG_BYTES = 16
"""Encryption adds this many bytes to a piece."""
_NONCE_BYTES = 12


@dataclass(frozen=True)
class CacheKey:
    """The name of one blob in a relay's cache, and the key of its pieces."""

    name: str
    key: bytes = field(repr=False)

    @classmethod
    def derive(cls, secret: bytes, digest: Digest) -> CacheKey:
        return cls.from_bytes(blake3(digest.encode(), key=secret).digest(CACHE_KEY_BYTES))

    @classmethod
    def from_bytes(cls, data: bytes) -> CacheKey:
        """Raises RemoteProtocolError."""
        if len(data) != CACHE_KEY_BYTES:
            raise RemoteProtocolError(f"a cache key has {CACHE_KEY_BYTES} bytes, not {len(data)}")
        return cls(data[:NAME_BYTES].hex(), data[NAME_BYTES:])

    def to_bytes(self) -> bytes:
        return bytes.fromhex(self.name) + self.key

    def encrypt(self, piece: int, data: bytes) -> bytes:
        """The piece's number is the nonce. That is safe because the key belongs to one digest, which fixes `data`."""
        return ChaCha20Poly1305(self.key).encrypt(piece.to_bytes(_NONCE_BYTES), data, None)

    def decrypt(self, piece: int, data: bytes) -> bytes:
        """Raises RemoteProtocolError if `data` is not what the server encrypted for this piece."""
        try:
            return ChaCha20Poly1305(self.key).decrypt(piece.to_bytes(_NONCE_BYTES), data, None)
        except InvalidTag:
            raise RemoteProtocolError("the relay sent a wrong piece") from None
