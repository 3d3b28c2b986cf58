"""s3://BUCKET[/KEY, PREFIX or GLOB][?endpoint_override=URL&region=NAME].

Anonymous requests use this package's HTTP client and parse the XML listing here. A URL from a stranger's manifest must
not reach a private address, and pyarrow offers no way to check an address after DNS resolution and redirects. Signed
requests use pyarrow, which finds the user's credentials and, unlike s3fs, is always installed.

The root includes the endpoint and region, because learners do not have the founder's environment.
"""

from __future__ import annotations

import io
import os
import re
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import cached_property
from typing import IO, Any
from urllib.parse import parse_qsl, quote, urlencode
from xml.etree import ElementTree

from geo_diloco.common.confinement import check_name
from geo_diloco.common.proxies import ProxyError, proxy_for
from geo_diloco.data.sources.files import Notes
from geo_diloco.data.sources.stores import Store, check_size, depth_of, matching, split_glob
from geo_diloco.data.sources.stores.client import Client, RemoteFile, ResolvedLinks, open_url
from geo_diloco.data.sources.stores.retries import RateLimited, Retries

_REGION = re.compile(r"[\w-]*")
_SOURCE = re.compile(r"(?i:s3)://(\w[\w.-]*)(?:/(.*?))?(?:\?((?:endpoint_override|region|scheme)=.*))?")
_CREDENTIAL_VARIABLES = ("AWS_ACCESS_KEY_ID", "AWS_PROFILE", "AWS_WEB_IDENTITY_TOKEN_FILE")
_RATE_LIMITED = re.compile(r"SLOW_DOWN|THROTTLING|status 429")
_TRANSIENT = re.compile(r"NETWORK_CONNECTION|UNAVAILABLE|INTERNAL_FAILURE|TIMEOUT|status 5")


def _has_credentials() -> bool:
    return (
        any(map(os.getenv, _CREDENTIAL_VARIABLES))
        or os.path.isfile(os.path.expanduser(os.getenv("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")))
        or os.getenv("AWS_EC2_METADATA_DISABLED", "").lower() == "false"
    )


def _proxy_options(url: str) -> dict[str, Any] | None:
    try:
        proxy = proxy_for(url)
    except ProxyError as error:
        raise OSError(str(error)) from error
    if proxy is None:
        return None
    where = {"scheme": proxy.url.scheme, "host": proxy.url.host, "port": proxy.url.port}
    return {**where, "username": proxy.user, "password": proxy.password}


def _aws_url(bucket: str, region: str) -> str:
    host = f"s3.{region}.amazonaws.com" if region else "s3.amazonaws.com"
    return f"https://{host}/{bucket}" if "." in bucket else f"https://{bucket}.{host}"


@contextmanager
def _classified() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if _RATE_LIMITED.search(str(error)):
            raise RateLimited(str(error)) from error
        if _TRANSIENT.search(str(error)):
            raise ConnectionError(str(error)) from error
        if "ACCESS_DENIED" in str(error):
            raise PermissionError(str(error)) from error
        raise


class _SignedFile(RemoteFile):
    def __init__(self, file: Any, retries: Retries) -> None:
        super().__init__(file.size(), retries)
        self._file = file

    def fetch(self, start: int, count: int) -> bytes:
        with _classified():
            return bytes(self._file.read_at(count, start))


class S3Store(Store):
    def __init__(self, source: str, restricted: bool, retries: Retries) -> None:
        found = _SOURCE.fullmatch(source)
        if found is None:
            raise ValueError("expected s3://BUCKET/PATH; credentials belong in the AWS environment variables")
        options = dict(parse_qsl(found[3] or ""))
        path, self._pattern = split_glob(found[2] or "")
        self._bucket, self._prefix = found[1], path and check_name(path.removesuffix("/")) + "/"
        self._restricted, self._signed = restricted, not restricted and _has_credentials()
        self._retries, self._links = retries, ResolvedLinks()
        endpoint = options.get("endpoint_override", "")
        if not restricted:
            endpoint = endpoint or os.getenv("AWS_ENDPOINT_URL_S3") or os.getenv("AWS_ENDPOINT_URL") or ""
        if endpoint and "://" not in endpoint:
            endpoint = f"{options.get('scheme', 'https')}://{endpoint}"
        self._endpoint, self._region = endpoint.rstrip("/"), options.get("region", "")
        if endpoint and not self._region:
            self._region = os.getenv("AWS_REGION") or os.getenv("AWS_DEFAULT_REGION") or "us-east-1"
        if not re.fullmatch(r"(https?://[^?#]+)?", endpoint) or not _REGION.fullmatch(self._region):
            raise ValueError("the endpoint must be an http(s) URL and the region a name such as eu-west-1")

    @property
    def root(self) -> str:
        options = {"endpoint_override": self._endpoint, "region": self._region}
        query = urlencode({key: value for key, value in options.items() if value}, safe=":/")
        return f"s3://{self._bucket}/{self._prefix}?{query}".removesuffix("?")

    @property
    def _bucket_url(self) -> str:
        return f"{self._endpoint}/{self._bucket}" if self._endpoint else _aws_url(self._bucket, self._region)

    def _client(self, bucket_url: str) -> Client:
        """Return a client for URLs that start with `bucket_url`. It follows the bucket to another region."""

        def relocate(url: str, region: str) -> str:
            self._set_region(region)
            return self._bucket_url + url.removeprefix(bucket_url)

        return Client(restricted=self._restricted, retries=self._retries, links=self._links, relocate=relocate)

    def _set_region(self, region: str) -> None:
        if not _REGION.fullmatch(region):  # it becomes part of a host name
            raise OSError("the server redirects to an invalid region")
        self._region = region
        vars(self).pop("_filesystem", None)

    def _call_signed[T](self, function: Callable[[Any], T]) -> T:
        """Call `function` with pyarrow's file system. If it fails, try again in the region that the server names."""

        def attempt() -> T:
            with _classified():
                return function(self._filesystem)

        with _classified():
            region = self._filesystem.region
        try:
            return self._retries.call(attempt)
        except ConnectionError, FileNotFoundError:
            raise
        except OSError:
            with closing(self._client(self._bucket_url)) as client:
                actual = client.bucket_region(f"{self._bucket_url}?list-type=2&max-keys=0")
            if actual in ("", region):
                raise
        self._set_region(actual)
        return self._retries.call(attempt)

    @cached_property
    def _filesystem(self) -> Any:
        os.environ.setdefault("AWS_EC2_METADATA_DISABLED", "true")  # instance roles are opt-in
        from pyarrow import fs

        proxy = _proxy_options(self._bucket_url)
        if proxy and not self._region:  # pyarrow's lookup would not use the proxy
            self._region = os.getenv("AWS_REGION") or os.getenv("AWS_DEFAULT_REGION") or ""
            if not self._region:
                raise OSError("the bucket's region can't be looked up through a proxy; add ?region=NAME to the URL")
        self._region = self._region or fs.resolve_s3_region(self._bucket)
        return fs.S3FileSystem(
            endpoint_override=self._endpoint or None,
            region=self._region,
            connect_timeout=20,
            request_timeout=60,
            proxy_options=proxy,
        )

    def open(self, name: str, size: int | None) -> IO[bytes]:
        if not self._signed:
            base = self._bucket_url
            return open_url(self._client(base), f"{base}/{quote(self._prefix + name)}", size)
        file = self._call_signed(lambda filesystem: filesystem.open_input_file(f"{self._bucket}/{self._prefix}{name}"))
        check_size(file.size(), size)
        return io.BufferedReader(_SignedFile(file, self._retries))

    def list(self, notes: Notes) -> dict[str, int]:
        if self._prefix and not self._pattern:
            prefix = self._prefix
            folder, slash, name = prefix[:-1].rpartition("/")
            self._prefix = folder + slash
            with suppress(FileNotFoundError, PermissionError), self.open(name, None) as file:
                self.single = file.seek(0, io.SEEK_END) > 0  # some servers give a folder as an empty object
            self._prefix, self._pattern = (self._prefix, name) if self.single else (prefix, "")
        if self._signed:
            notes.add(f"s3://{self._bucket}", "read with this machine's credentials, which learners do not receive")
        if self.single:
            with self.open(self._pattern, None) as file:
                return {self._pattern: file.seek(0, io.SEEK_END)}
        keys = self._signed_keys() if self._signed else self._public_keys()
        return matching({key.removeprefix(self._prefix): size for key, size in keys if key[-1:] != "/"}, self._pattern)

    def _signed_keys(self) -> Iterator[tuple[str, int]]:
        def list_entries(filesystem: Any) -> Any:
            from pyarrow.fs import FileSelector

            folder = f"{self._bucket}/{self._prefix}"
            return filesystem.get_file_info(FileSelector(folder, recursive=depth_of(self._pattern) > 0))

        for entry in self._call_signed(list_entries):
            if entry.is_file:
                yield entry.path.partition("/")[2], entry.size

    def _public_keys(self) -> Iterator[tuple[str, int]]:
        query = {"list-type": "2", "prefix": self._prefix} | ({} if depth_of(self._pattern) else {"delimiter": "/"})
        base = self._bucket_url
        with closing(self._client(base)) as client:
            while True:
                try:
                    page = ElementTree.fromstring(client.page(f"{base}?{urlencode(query, quote_via=quote)}"))
                except ElementTree.ParseError as error:
                    raise OSError("the endpoint did not answer with an S3 listing") from error
                for entry in page.iterfind("{*}Contents"):
                    yield entry.findtext("{*}Key", ""), int(entry.findtext("{*}Size", ""))
                if not (token := page.findtext("{*}NextContinuationToken")):
                    return
                query["continuation-token"] = token
