"""hf://datasets/OWNER/NAME[@REVISION][/PATH or GLOB]. Listing pins the revision to a commit."""

from __future__ import annotations

import re
from contextlib import closing
from typing import IO
from urllib.parse import quote, unquote

from huggingface_hub import HfApi, RepoFile, constants, get_token, hf_hub_url
from huggingface_hub.errors import HfHubHTTPError

from geo_diloco.common.confinement import check_name
from geo_diloco.data.sources.files import Notes
from geo_diloco.data.sources.stores import Store, depth_of, matching, split_glob
from geo_diloco.data.sources.stores.client import Client, ResolvedLinks, open_url
from geo_diloco.data.sources.stores.retries import Retries, check_transient

_SOURCE = re.compile(r"(?i:hf)://datasets/(\w[\w.-]*/\w[\w.-]*)(?:@(refs/(?:convert|pr)/\w+|\w[^/]*))?(?:/(.*))?")


class HubStore(Store):
    def __init__(self, source: str, restricted: bool, retries: Retries) -> None:
        found = _SOURCE.fullmatch(source)
        if found is None:
            raise ValueError("expected hf://datasets/OWNER/NAME, optionally followed by @REVISION and /PATH")
        self._repository, self._revision = found[1], unquote(found[2] or "main")
        path, self._pattern = split_glob(found[3] or "")
        self._prefix = path and check_name(path.removesuffix("/")) + "/"
        self._restricted, self._retries, self._links = restricted, retries, ResolvedLinks()

    @property
    def root(self) -> str:
        return f"hf://datasets/{self._repository}@{quote(self._revision, safe='')}/{self._prefix}".removesuffix("/")

    def _client(self) -> Client:
        if constants.HF_HUB_OFFLINE:
            raise OSError("HF_HUB_OFFLINE is set")
        token = None if self._restricted or constants.HF_HUB_DISABLE_IMPLICIT_TOKEN else get_token()
        headers = {"Authorization": f"Bearer {token}"} if token else None
        return Client(restricted=self._restricted, headers=headers, retries=self._retries, links=self._links)

    def open(self, name: str, size: int | None) -> IO[bytes]:
        url = hf_hub_url(self._repository, self._prefix + name, repo_type="dataset", revision=self._revision)
        return open_url(self._client(), url, size)

    def list(self, notes: Notes) -> dict[str, int]:
        return self._retries.call(self._try_list)

    def _try_list(self) -> dict[str, int]:
        if self._restricted:  # HfApi has no address guard
            with closing(self._client()) as client:
                client.get(f"{constants.ENDPOINT}/api/datasets/{self._repository}")
        try:
            return self._list(HfApi(token=False if self._restricted else None))
        except Exception as error:  # the library passes on the exceptions of its HTTP client
            if isinstance(error, HfHubHTTPError):
                check_transient(error.response.status_code, error.response.reason_phrase, error.response.headers)
            cause = " ".join(str(error).split())[:300]
            raise OSError(f"{cause} (a private or gated data set needs `hf auth login`)") from error

    def _list(self, api: HfApi) -> dict[str, int]:
        self._revision = str(
            api.dataset_info(self._repository, revision=self._revision, expand=["sha"], timeout=60).sha
        )
        path = (self._prefix + self._pattern if self.single else self._prefix).removesuffix("/")
        if path:
            for entry in api.get_paths_info(self._repository, path, revision=self._revision, repo_type="dataset"):
                if isinstance(entry, RepoFile):
                    folder, slash, self._pattern = path.rpartition("/")
                    self._prefix, self.single = folder + slash, True
                    return {self._pattern: entry.size}
        entries = api.list_repo_tree(
            self._repository, path, recursive=depth_of(self._pattern) > 0, revision=self._revision, repo_type="dataset"
        )
        sizes = {entry.path.removeprefix(self._prefix): entry.size for entry in entries if isinstance(entry, RepoFile)}
        return matching(sizes, self._pattern)
