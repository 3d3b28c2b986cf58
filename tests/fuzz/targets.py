"""The fuzzed parsers. Each target adds valid signatures or checksums, so that mutations reach the code behind them."""

from __future__ import annotations

import dataclasses
import io
import struct
import tempfile
import types
import typing
import zlib
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import numpy as np
import torch
import zstandard
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from yarl import URL

from geo_diloco import errors
from geo_diloco.config import manifest_from_bytes
from geo_diloco.data import chunks
from geo_diloco.data.index import Chunk, CorpusIndex, FileList
from geo_diloco.data.order import CorpusOrder
from geo_diloco.data.sources import CorpusRecord, DataFile, Location, Reader, discover
from geo_diloco.manifest import BootId, BranchId, CodecSpec, DataSpec, Digest, PeerId, RunId
from geo_diloco.manifest.codecs import CODECS
from geo_diloco.numerics.codecs import frame
from geo_diloco.numerics.fragments import Layout, layout_from_module
from geo_diloco.protocol.amendments import AmendmentOrder, why_not_changes
from geo_diloco.protocol.events import ChainBase
from geo_diloco.protocol.messages import BlobRef, Entry, Envelope, Message, Snapshot
from geo_diloco.protocol.reasons import Text
from geo_diloco.runtime.discovery import records
from geo_diloco.runtime.discovery.contacts import Contacts, contacts_from_json
from geo_diloco.runtime.net.relay import is_dialable
from geo_diloco.runtime.storage import pieces
from geo_diloco.runtime.wire import credentials, invite, places, relay, signed
from geo_diloco.runtime.wire.authorization import Authorization
from geo_diloco.runtime.wire.cache import CACHE_KEY_BYTES, CacheKey
from geo_diloco.runtime.wire.identity import Identity, verify
from geo_diloco.runtime.wire.published import PublishedBlob
from geo_diloco.runtime.wire.urls import url_from_address
from tests.fixtures.archives import read_all

SIGNER = Identity(Ed25519PrivateKey.from_private_bytes(bytes(32)))
PEER, RUN, DIGEST = SIGNER.peer_id, RunId("1" * 40), Digest("2" * 64)
ADDRESS, MADDR = "127.0.0.1:1", "/ip4/127.0.0.1/tcp/1/p2p/" + "Q" * 46
GRANT = credentials.grant_token(SIGNER, RUN, "secret", 1)
CREDENTIAL = credentials.Credential.create("secret", GRANT, run=RUN, peer=PEER)
_LEAVES = {PeerId: PEER, RunId: RUN, Digest: DIGEST, BranchId: DIGEST, BootId: "3" * 16}
_LEAVES |= {int: 1, float: 0.5, str: "", bool: True}


@dataclasses.dataclass(frozen=True)
class Target:
    """A parser, the only error that it may raise, and valid inputs."""

    parse: Callable[[bytes], object]
    error: type[Exception]
    seeds: list[bytes]

    def accepts(self, data: bytes) -> bool:
        try:
            self.parse(data)
        except self.error:
            return False
        return True


def example(hint: Any) -> Any:
    """Build a value with every field set, so that new messages and fields are fuzzed without further work."""
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if hint == Text:
        return example(str)
    if hint in _LEAVES:
        return _LEAVES[hint]
    if isinstance(hint, typing.NewType):
        return example(hint.__supertype__)
    if origin is typing.Literal:
        return arguments[0]
    if origin in (typing.Union, types.UnionType):
        return example(arguments[0])
    if origin is tuple:
        return tuple(example(each) for each in arguments if each is not ...)
    fields = {name: example(each) for name, each in typing.get_type_hints(hint).items()}
    if "order" in fields and "changes" in fields:
        fields["order"] = signed.seal_amendment(example(AmendmentOrder), SIGNER)
    return hint(**fields)


def _text(data: bytes) -> str:
    return data.decode("utf-8", "surrogateescape")


def _wire(purpose: Any, values: list[Any], read: Callable[[signed.Signed], object]) -> Target:
    def parse(data: bytes) -> None:
        body = data.decode("utf-8", "replace")
        read(signed.Signed(body, PEER, SIGNER.sign(signed._signed_bytes(purpose, body.encode())), purpose))

    adapter = getattr(signed, f"_{purpose.upper()}")
    return Target(parse, errors.RemoteProtocolError, [adapter.dump_json(value) for value in values])


def _line(data: bytes) -> None:
    line = signed.Signed.from_line(signed.unpack_line(data, bytes_max=1 << 16) if data[:1] == b"x" else data)
    assert signed.Signed.from_line(line.to_line()) == line
    assert signed.open_envelope(line) == ENVELOPES[0], "a changed body passed verification"


def _policy(line: signed.Signed) -> None:
    order, _ = signed.open_amendment(line.to_line())
    why_not_changes(order.changes)


def _sparse_frame(data: bytes) -> None:
    """Compress the parts here, so that mutations get past zstd. The first byte is the length of the gaps."""
    end = 9 + sum(data[:1])
    parts = [zstandard.compress(part) for part in (data[1:9], data[9:end], data[end:])]
    packed = struct.pack("<4sBxHIQI32s3I", b"GDF1", 4, 16, 0, 5000, 3, bytes.fromhex(DIGEST), *map(len, parts))
    vector = frame.decode(packed + b"".join(parts), num_elements=5000, layout_digest=DIGEST, fragment=0).numpy()
    assert np.isfinite(vector).all()
    assert np.count_nonzero(vector) == len(data[9:end].replace(b"\0", b"")) <= 20


def _frame(data: bytes) -> None:
    with suppress(errors.FrameError):
        frame.inspect(data)
    vector = frame.decode(data, num_elements=131, layout_digest=DIGEST, fragment=0).numpy()
    assert vector.shape == (131,) and np.isfinite(vector).all()


def _invite(data: bytes) -> None:
    text = _text(data) if data[:1] == b"g" else invite.PREFIX + credentials.to_base64(invite._check(data) + data)
    parsed = invite.Invite.parse(text)
    assert invite.Invite.parse(parsed.to_string()) == parsed


def _credential(data: bytes) -> None:
    parsed = credentials.Credential.parse(credentials.to_base64(data))
    assert credentials.from_base64(parsed.to_string()) == data
    if parsed.is_authentic(run=RUN, owner=PEER, peer=PEER):
        assert parsed in (CREDENTIAL, dataclasses.replace(CREDENTIAL, grant=None))


def _authorization(data: bytes) -> None:
    parsed = Authorization.parse(_text(data))
    assert Authorization.parse(parsed.to_string()) == parsed


def _record(data: bytes) -> None:
    subkey = b"\xd9\x40" + PEER.encode()
    value = records.sign_value(bytes(20), subkey, data, 1.0, sign=SIGNER.sign) if data[:1] > b"\xc0" else data
    if not records.refusal(bytes(20), subkey, value, 1.0, verify=verify):
        data = data[2 if data[0] == 0xC4 else 3 :]
    for record in records.rank_candidates([records.read_record(data, run=RUN, peer=PEER)]):
        url_from_address(record.address, peer=PEER)


def _relay(data: bytes) -> None:
    message = relay.parse_line(data)
    assert relay.parse_line(message.to_line()) == message
    if isinstance(message, relay.Register):
        is_signed = message.is_signed()
        if message.knows("secret", _TOKEN) and is_signed:
            assert message == _REGISTER, "a changed registration passed verification"
    if isinstance(message, relay.Nearby) and is_dialable(message.address):
        assert URL(f"http://{message.address}").port


def _blob_headers(data: bytes) -> None:
    ref = BlobRef(DIGEST, 9_000_000)
    names = (pieces.SIZE_HEADER, pieces.HELD_HEADER, pieces.UNVERIFIED_HEADER, pieces.INLINE_INDEX_HEADER)
    headers = dict(zip(names, _text(data).split(" "), strict=False))
    assert all(0 <= a < b <= ref.size for a, b in pieces.status_from_headers(headers, ref).lacking(ref.size))
    pieces.index_from_header(headers.get(names[-1], ""))


def _index(data: bytes) -> None:
    if b'"root"' in data:
        assert CorpusOrder(FileList.from_bytes(chunks.compress(data)).train, block_bytes=1 << 44, seed=0).size >= 0
    else:
        index = CorpusIndex.from_bytes(chunks.compress(data))
        index.chunk(index.num_chunks - 1)


def _shard(data: bytes) -> None:
    tokens, magic, index = data.partition(b"MMIDIDX")
    with tempfile.TemporaryDirectory() as folder:
        (path := Path(folder, "train.bin")).write_bytes(tokens)
        if magic:
            path.with_suffix(".idx").write_bytes(magic + index)
        corpus = discover(Location(str(path)), DataSpec(), vocabulary=50_000)
        with closing(Reader(Location(corpus.root))) as reader:
            for file in corpus.train:
                count = sum(len(record.content) for record in reader.read(file, 0, file.extent))
                assert file.format != "tokens" or file.compression or count == file.extent


def _masked_shard(data: bytes) -> None:
    """The first 40 bytes are the mask, and the others the index of the examples."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "0.ds").write_bytes(np.arange(300, 340, dtype="<u2").tobytes())
        Path(folder, "0.ds.loss").write_bytes(data[:40])
        Path(folder, "0.ds.index").write_bytes(data[40:])
        (file,) = discover(Location(folder), DataSpec(token_dtype="uint16")).train
        with closing(Reader(Location(folder))) as reader:
            assert list(reader.read(file, 0, file.extent))


def _shard_seeds() -> list[bytes]:
    ids, npy = np.arange(300, 340, dtype="<u2"), io.BytesIO()
    np.save(npy, ids.astype("<i4"))
    llmc = struct.pack("<3i", 20240520, 1, len(ids)).ljust(1024, b"\0")
    megatron = struct.pack("<9sQBQQiq", b"MMIDIDX", 1, 8, 1, 1, len(ids), 0)
    return [ids.tobytes(), npy.getvalue(), llmc + ids.tobytes(), ids.tobytes() + megatron]


def _index_seeds() -> list[bytes]:
    chunk, file = Chunk(0, 9, DIGEST, 9), DataFile(name="a.txt", size=9, extent=9, weight=9)
    index = CorpusIndex(
        block_bytes=9, train=chunk, heldout=chunk, num_chunks=1, chunks=[chunk], num_shares=1, random_access=True
    )
    return [each.model_dump_json().encode() for each in (index, FileList(root="a", train=[file], heldout=[]))]


def _invite_seeds() -> list[bytes]:
    full = invite.Invite(run=RUN, bootstraps=(MADDR,), contacts=(ADDRESS,), name="a", token="secret", grant=GRANT)
    texts = [each.to_string() for each in (full, dataclasses.replace(full, token="", secret="secret"))]
    return [texts[0].encode(), *map(invite._body, texts)]


def _record_seeds() -> list[bytes]:
    body = records.serialize_record(
        dataclasses.replace(example(records.PeerRecord), roles=("syncer",), address=ADDRESS)
    )
    return [body, b"\xc5\x01\x80" + body.ljust(0x180)]


def _relay_seeds() -> list[bytes]:
    messages = [
        relay.Introduce(),
        _REGISTER,
        relay.Ping(),
        relay.Returning(),
        relay.Connect(route=_TOKEN, prefers_direct=True),
        relay.Accept(ticket=_TOKEN),
        relay.Challenge(nonce=_TOKEN),
        relay.RelayReport(time_s=1.5, busy_s=0.5, run_bytes=9, held_s=0, limit_bytes_per_s=1e6),
        relay.Incoming(ticket=_TOKEN, source="::1"),
        relay.CircuitOpen(),
        relay.Wanted(ticket=_TOKEN, name=_TOKEN, piece=3),
        relay.Nearby(address=ADDRESS),
        relay.Nearby(address="[::ffff:127.0.0.1]:1"),
        relay.RelayRefusal(code="full"),
    ]
    assert set(map(type, messages)) == set(typing.get_args(relay.RelayMessage))
    return [each.to_line() for each in messages]


ENVELOPES = [dataclasses.replace(example(Envelope), message=example(kind)) for kind in typing.get_args(Message)]
_LINE = signed.seal_envelope(ENVELOPES[0], SIGNER).encode()
_FRAMES = [
    frame.encode(torch.arange(131.0).sin(), CodecSpec(name=name), layout_digest=DIGEST, fragment=0) for name in CODECS
]
_SPARSE_PARTS = [bytes(9), bytes.fromhex("15 3f403f40 80000040 01020304" + "00" * 16 + "14 e403")]
_HEADER = Authorization(RUN[:12], PEER, "4" * 48, 1, "5" * 128, CREDENTIAL).to_string().encode()
_MANIFESTS = [data for name, data in sorted(read_all()) if name.split("/")[1:] == ["founder", "manifest.json"]]
_LAYOUT = layout_from_module(torch.nn.LayerNorm(2), num_fragments=2).to_json().encode()
_CHUNK = chunks.encode_chunk([CorpusRecord("text", True), CorpusRecord(np.arange(4), False)])
_TOKEN = "6" * 32
_REGISTER = relay.Register.create(SIGNER, "secret", _TOKEN, run=RUN, process=_TOKEN, local=ADDRESS)
_PUBLISHED = PublishedBlob("https://files.example/run/state/a", bytes(32), CacheKey.from_bytes(bytes(CACHE_KEY_BYTES)))
_REMOTE = errors.RemoteProtocolError

TARGETS = {
    "line": Target(_line, _REMOTE, [_LINE, zlib.compress(_LINE)]),
    "envelope": _wire("envelope", ENVELOPES, signed.open_envelope),
    "entry": _wire("entry", [example(kind) for kind in typing.get_args(Entry)], signed.open_entry),
    "snapshot": _wire("snapshot", [example(Snapshot)], signed.open_snapshot),
    "base": _wire("base", [example(ChainBase)], lambda line: signed.open_base(line, RUN)),
    "order": _wire("order", [example(signed.Order)], lambda line: signed.open_order(line.to_line())),
    "policy": _wire("amendment", [example(AmendmentOrder)], _policy),
    "credential": Target(_credential, _REMOTE, [credentials.from_base64(CREDENTIAL.to_string())]),
    "authorization": Target(_authorization, _REMOTE, [_HEADER]),
    "invite": Target(_invite, errors.InviteError, _invite_seeds()),
    "record": Target(_record, _REMOTE, _record_seeds()),
    "contacts": Target(contacts_from_json, _REMOTE, [Contacts((ADDRESS,), (MADDR,)).to_json()]),
    "relay": Target(_relay, _REMOTE, _relay_seeds()),
    "blob-headers": Target(_blob_headers, _REMOTE, [b"9000000 0-1,4-4 3000000-3000009 AAAA"]),
    "published": Target(PublishedBlob.from_bytes, _REMOTE, [_PUBLISHED.to_bytes()]),
    "frame": Target(_frame, errors.FrameError, _FRAMES),
    "sparse-frame": Target(_sparse_frame, errors.FrameError, _SPARSE_PARTS),
    "manifest": Target(manifest_from_bytes, errors.ManifestError, _MANIFESTS),
    "layout": Target(lambda data: Layout.from_json(_text(data)).digest, errors.LayoutError, [_LAYOUT]),
    "index": Target(_index, errors.DataError, _index_seeds()),
    "places": Target(
        lambda data: places.parse_places(places.PlaceList, data),
        errors.RemoteProtocolError,
        [places.PlaceList(holders=[PEER], machines={PEER: [PEER]}).model_dump_json().encode()],
    ),
    "chunk": Target(lambda data: list(chunks.decode_chunk(data)), errors.DataError, [_CHUNK]),
    "masked-shard": Target(_masked_shard, errors.DataError, [b"\0\0\1\1" * 10 + struct.pack("<2Q", 16, 40)]),
    "shard": Target(_shard, errors.DataError, _shard_seeds()),
}
