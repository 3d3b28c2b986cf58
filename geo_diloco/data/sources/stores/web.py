"""http:// and https:// sources: a file, numbered files such as part-{00..15}.jsonl, or an index page with a glob."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import closing
from html.parser import HTMLParser
from typing import IO
from urllib.parse import quote, unquote, urljoin, urlsplit

from geo_diloco.data.sources.files import Notes
from geo_diloco.data.sources.stores import Store, depth_of, matching, split_glob
from geo_diloco.data.sources.stores.client import Client, ResolvedLinks, open_url
from geo_diloco.data.sources.stores.retries import Retries

_THREADS = 16
_NUMBERED = re.compile(r"(.*)\{(\d{1,6})\.\.(\d{1,6})\}(.*)")


class _Links(HTMLParser):
    def __init__(self, page: bytes) -> None:
        super().__init__()
        self.targets: list[str] = []
        self.feed(page.decode("utf-8", "replace"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.targets += [value for key, value in attrs if tag == "a" and key == "href" and value]


class WebStore(Store):
    def __init__(self, source: str, restricted: bool, retries: Retries) -> None:
        url = urlsplit(source)
        if not url.hostname:
            raise ValueError("the URL has no host")
        path, pattern = split_glob(url.path or "/")
        folder, _, name = path.rpartition("/")
        self._base = f"{url.scheme}://{url.netloc}{folder}/"
        self._query = f"?{url.query}" if url.query else ""
        self._name, self._pattern, self._restricted = unquote(name), unquote(pattern), restricted
        self._retries, self._links = retries, ResolvedLinks()

    @property
    def root(self) -> str:
        return self._base + self._query

    def _client(self) -> Client:
        return Client(restricted=self._restricted, retries=self._retries, links=self._links)

    def _url(self, name: str) -> str:
        return self._base + quote(name) + self._query

    def open(self, name: str, size: int | None) -> IO[bytes]:
        return open_url(self._client(), self._url(name), size)

    def list(self, notes: Notes) -> dict[str, int]:
        names = sorted(self._names(notes))
        parts = self._retries.map(self._measure, [names[index::_THREADS] for index in range(_THREADS)])
        sizes = {name: size for part in parts for name, size in part.items()}
        if not self.seekable:
            notes.add(self._base, "the server ignores Range requests, so each learner reads files from their start")
        return sizes

    def _names(self, notes: Notes) -> Sequence[str]:
        if numbered := _NUMBERED.fullmatch(self._name):
            before, first, last, after = numbered.groups()
            return [f"{before}{number:0{len(first)}}{after}" for number in range(int(first), int(last) + 1)]
        with closing(self._client()) as client:
            if self._name:
                response = client.measure(self._url(self._name))[1]
                if response.content_type != "text/html" or not response.url.path.endswith(f"/{self._name}/"):
                    self.single = True
                    return [self._name]
                self._base, self._name = f"{self._base}{quote(self._name)}/", ""
            return tuple(matching(dict.fromkeys(self._walk(client, "", notes), 0), self._pattern))

    def _walk(self, client: Client, prefix: str, notes: Notes) -> Iterator[str]:
        folder = self._base + quote(prefix)
        links = _Links(client.page(self._url(prefix))).targets
        for url in sorted({unquote(urljoin(folder, re.split("[?#]", link)[0])) for link in links}):
            name = prefix + url.removeprefix(unquote(folder))
            if not url.startswith(unquote(folder)) or name == prefix:
                continue
            if "/." in f"/{name}":
                notes.add(name, "left out: hidden")
            elif not name.endswith("/"):
                yield name
            elif name.count("/") <= depth_of(self._pattern):
                yield from self._walk(client, name, notes)

    def _measure(self, names: Sequence[str]) -> dict[str, int]:
        sizes = {}
        with closing(self._client()) as client:
            for name in names:
                try:
                    sizes[name], response = client.measure(self._url(name))
                except OSError as error:
                    raise type(error)(f"{name}: {error}") from error
                if sizes[name] > 1 and response.status == 200:
                    self.seekable = False
        return sizes
