"""Poll the founder's status in a background thread."""

from __future__ import annotations

import threading
from functools import partial

from geo_diloco.errors import RemoteProtocolError, TransferError
from geo_diloco.runtime.net.client import poll_status
from geo_diloco.runtime.net.signing import sign_requests
from geo_diloco.runtime.wire.authorization import Principal
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.runtime.wire.urls import url_from_address

_ANSWER_S = 5.0


class StatusPoller:
    """Keeps `latest` up to date. A failed poll sets `failure` instead of raising."""

    def __init__(self, address: str, principal: Principal, *, interval_s: float = 0.5) -> None:
        self.latest: RunStatus | None = None
        self.failure = ""
        self._url = url_from_address(address)
        self._sign = partial(sign_requests, principal=principal)
        self._interval_s = interval_s
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._follow, name="demo-status", daemon=True)

    def __enter__(self) -> StatusPoller:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._thread.join(_ANSWER_S + 1)

    def poll(self) -> RunStatus | None:
        """Fetch the status once and return it. If that fails, return None and leave `latest` unchanged."""
        try:
            self.latest = poll_status(self._url, timeout_s=_ANSWER_S, sign=self._sign)
        except (OSError, TransferError, RemoteProtocolError) as exc:
            self.failure = str(exc)
            return None
        self.failure = ""
        return self.latest

    def _follow(self) -> None:
        while not self._done.wait(self._interval_s):
            self.poll()
