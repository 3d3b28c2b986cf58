"""Create, store and use a peer's Ed25519 key pair. The public key is the peer id.

The private key never leaves this module, so it can't reach a log or a tape.
"""

from __future__ import annotations

import ctypes
import hmac
import os
import re
import secrets
import ssl
import stat
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from geo_diloco import system
from geo_diloco.errors import RunDirError
from geo_diloco.manifest import PeerId

_PEER_ID = re.compile(r"[0-9a-f]{64}")
_SIGNATURE = re.compile(r"[0-9a-f]{128}")
_KEY_FILE_BYTES_MAX = 4096
_MFD_CLOEXEC = 1


class Identity:
    """A peer's key pair. It signs data and never exposes the private key."""

    def __init__(self, private_key: Ed25519PrivateKey) -> None:
        self._private_key = private_key
        self.peer_id = PeerId(private_key.public_key().public_bytes_raw().hex())

    def __repr__(self) -> str:
        return f"Identity({self.peer_id[:8]})"

    @classmethod
    def generate(cls) -> Identity:
        return cls(Ed25519PrivateKey.generate())

    @classmethod
    def derived(cls, secret: bytes, purpose: str) -> Identity:
        """Return the key that a secret has for one purpose. It tells nothing of the secret's other keys."""
        return cls(Ed25519PrivateKey.from_private_bytes(hmac.digest(secret, purpose.encode(), "sha256")))

    @classmethod
    def load_or_create(cls, path: Path, *, repair: str = "restore it, or remove it to become a new peer") -> Identity:
        """Load the PEM key in `path`, first creating one that only its owner can read if the file is missing.

        Processes that create it concurrently get the same key. Raises RunDirError if the file can't be used; `repair`
        is the advice that the error gives for a damaged key.
        """
        try:
            if not path.exists():
                create_key_file(path, cls.generate()._to_pem())
            return cls(_read_key_file(path, repair))
        except OSError as exc:
            raise RunDirError(f"identity key {path}: {exc.strerror or exc}; give a folder you can write to") from exc

    def sign(self, data: bytes) -> str:
        """Return the signature of `data` as 128 lower-case hex characters."""
        return self._private_key.sign(data).hex()

    def tls_context(self) -> ssl.SSLContext:
        """Build a TLS 1.3 server context with a self-signed certificate for this key that never expires."""
        key, password = self._private_key, secrets.token_hex(32).encode()
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "geo-diloco")])
        validity = datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, tzinfo=UTC)
        certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, *validity).sign(key, None)
        pem = certificate.public_bytes(serialization.Encoding.PEM) + key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.BestAvailableEncryption(password),
        )
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.num_tickets = 0
        with _temporary_path(pem) as path:
            context.load_cert_chain(path, password=password)
        return context

    def _to_pem(self) -> bytes:
        return self._private_key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )


@contextmanager
def _temporary_path(content: bytes) -> Iterator[str]:
    """Yield a path to `content`, because `ssl` loads keys only by path. On Linux it needs no disk space."""
    descriptor = -1
    if sys.platform == "linux" and os.path.isdir("/proc/self/fd"):
        with suppress(AttributeError):
            descriptor = ctypes.CDLL(None).memfd_create(b"tls", _MFD_CLOEXEC)  # conda's Python lacks `os.memfd_create`
    if descriptor >= 0:
        with open(descriptor, "wb", buffering=0) as memory:
            memory.write(content)
            yield f"/proc/self/fd/{memory.fileno()}"
    else:
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder, "tls.pem")
            path.write_bytes(content)
            yield str(path)


def peer_from_certificate(der: bytes) -> PeerId | None:
    """Return the peer id that is a certificate's key, or None if it is malformed or has another kind of key."""
    try:
        key = x509.load_der_x509_certificate(der).public_key()
    except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion):
        return None
    return PeerId(key.public_bytes_raw().hex()) if isinstance(key, Ed25519PublicKey) else None


def verify(peer: PeerId, data: bytes, signature: str) -> bool:
    """Return whether `peer` signed exactly these bytes. Malformed input returns False and never raises."""
    if not is_peer_id(peer) or not isinstance(signature, str) or not _SIGNATURE.fullmatch(signature):
        return False
    try:
        Ed25519PublicKey.from_public_bytes(bytes.fromhex(peer)).verify(bytes.fromhex(signature), data)
    except (InvalidSignature, ValueError, UnsupportedAlgorithm):
        return False
    return True


def is_peer_id(text: object) -> bool:
    """Return whether `text` is 64 lower-case hex characters, the only accepted spelling of a peer id."""
    return isinstance(text, str) and _PEER_ID.fullmatch(text) is not None


def create_key_file(path: Path, pem: bytes) -> None:
    """Write a file that only its owner can read, unless another process has just done so. Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True)
    draft = path.with_name(f".{path.name}.{secrets.token_hex(8)}.tmp")
    handle = system.open_descriptor(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(handle, "wb") as file:
            file.write(pem)
            file.flush()
            system.sync(file.fileno())
        try:
            os.link(draft, path)  # unlike rename it never replaces a key that appeared meanwhile
        except FileExistsError:
            return
    finally:
        draft.unlink(missing_ok=True)


def _read_key_file(path: Path, repair: str) -> Ed25519PrivateKey:
    with path.open("rb") as file:
        mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
        pem = file.read(_KEY_FILE_BYTES_MAX)
    if sys.platform == "win32":
        system.make_private(path)  # a copied file gets the permissions of its new folder
    elif mode & 0o077:
        raise RunDirError(f"identity key {path} can be read by others (mode {mode:04o}): run `chmod 600 {path}`")
    try:
        key = serialization.load_pem_private_key(pem, password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as exc:
        raise RunDirError(f"identity key {path} is damaged: {repair}") from exc
    if not isinstance(key, Ed25519PrivateKey):
        raise RunDirError(f"identity key {path} is not an Ed25519 key: {repair}")
    return key
