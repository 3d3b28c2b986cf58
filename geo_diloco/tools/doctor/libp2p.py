"""Read the identity that a DHT port presents, without joining the DHT.

A DHT client needs torch and dials every peer that it hears of. This probe stops after libp2p's TLS handshake. It does
not verify the certificate's signature, so it finds mistakes and proves nothing.
"""

from __future__ import annotations

import asyncio
import hashlib
import ssl

from geo_diloco.errors import RemoteProtocolError

_NEGOTIATION = b"\x13/multistream/1.0.0\n\x0b/tls/1.0.0\n"
_KEY_EXTENSION = bytes.fromhex("060a2b0601040183a25a0101")  # OID 1.3.6.1.4.1.53594.1.1
_CRITICAL = b"\x01\x01\xff"
_INLINE_KEY_BYTES_MAX = 42
_BASE58 = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"


async def fetch_identity(host: str, port: int) -> str:
    """Return the part of the server's multiaddr after /p2p/. Raises OSError or RemoteProtocolError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    reader, writer = await asyncio.open_connection(host, port)
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = context.wrap_bio(incoming, outgoing)
    try:
        writer.write(_NEGOTIATION)
        if await reader.readexactly(len(_NEGOTIATION)) != _NEGOTIATION:
            raise EOFError
        while True:
            try:
                tls.do_handshake()
                return _identity_in(tls.getpeercert(binary_form=True) or b"")
            except ssl.SSLWantReadError:
                writer.write(outgoing.read())
            if not incoming.write(await reader.read(1 << 14)):
                raise EOFError
    except (EOFError, IndexError, ssl.SSLError) as exc:
        raise RemoteProtocolError("the service on that port is not a DHT peer") from exc
    finally:
        writer.transport.abort()


def _identity_in(certificate: bytes) -> str:
    key = certificate.partition(_KEY_EXTENSION)[2].removeprefix(_CRITICAL)
    for _ in range(3):  # DER: OCTET STRING { SEQUENCE { OCTET STRING key, OCTET STRING signature } }
        start = 2 + max(0, key[1] - 0x80)
        key = key[start : start + int.from_bytes(key[2:start] or key[1:2])]
    is_inline = len(key) <= _INLINE_KEY_BYTES_MAX
    multihash = bytes([0, len(key)]) + key if is_inline else b"\x12\x20" + hashlib.sha256(key).digest()
    number, text = int.from_bytes(multihash), ""
    while number:
        number, digit = divmod(number, 58)
        text = _BASE58[digit] + text
    return f"1{text}" if is_inline else text
