"""Describe the files that a run's servers publish in a bucket or behind a web server (docs/reference/formats.md)."""

from __future__ import annotations

import json
from dataclasses import dataclass

from geo_diloco.common.public_url import is_web_url
from geo_diloco.errors import RemoteProtocolError
from geo_diloco.runtime.wire.cache import CacheKey

PUBLISHED_HEADER = "X-Published"
"""The response header by which a server says that the run has a public location."""
PAGE_FILE = "index.html"
SUMMARY_FILE = "run.json"
PEOPLE_FILE = "people.html"
GROUP_FILE = "group.json"
SUMMARY_BYTES_MAX = 1 << 20
OFFER_HEAD_BYTES_MAX = 1024


def part_name(blob: str, part: int) -> str:
    """Return the name of a blob's part. CDNs choose what they cache by the ending."""
    return f"{blob}.{part}.bin"


@dataclass(frozen=True)
class PublishedBlob:
    """A server's answer on where a blob can be downloaded. `part_name` of its `url` gives each part's URL."""

    url: str
    index: bytes
    """The digests of the blob's pieces."""
    key: CacheKey | None = None
    """In a private run, the key with which each piece is encrypted."""

    def to_bytes(self) -> bytes:
        head = {"url": self.url} | ({} if self.key is None else {"key": self.key.to_bytes().hex()})
        return json.dumps(head).encode() + b"\n" + self.index

    @classmethod
    def from_bytes(cls, data: bytes) -> PublishedBlob:
        """Raises RemoteProtocolError."""
        line, _, index = data.partition(b"\n")
        try:
            head = json.loads(line[:OFFER_HEAD_BYTES_MAX])
            key = CacheKey.from_bytes(bytes.fromhex(head["key"])) if "key" in head else None
            if is_web_url(head["url"]):
                return cls(head["url"], index, key)
        except (ValueError, TypeError, KeyError, RecursionError):
            pass
        raise RemoteProtocolError("the server names no valid URL for a published blob")


def is_end_of(run: str, summary: bytes) -> bool:
    """Return whether the content of a `SUMMARY_FILE` says that this run has ended."""
    try:
        fields = json.loads(summary)
        return bool(fields["run"] == run and fields["state"] == "finished")
    except (ValueError, TypeError, KeyError, RecursionError):
        return False
