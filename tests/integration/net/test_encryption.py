"""Whole runs with TLS: captured on the wire, behind nginx, and switched to TLS during training."""

from __future__ import annotations

import asyncio
import urllib.error
import urllib.request
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from threading import Thread

import pytest
import torch

import geo_diloco
from geo_diloco.bench.harness.relay import Flow, Relay
from geo_diloco.config import PeerConfig
from geo_diloco.node import fetch_status, hand_over
from geo_diloco.node.addresses.settings import free_port
from geo_diloco.node.api.standby import Standby
from geo_diloco.runtime.discovery.records import tcp_of_maddr
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.tools.admin.access.invites import access
from tests.fixtures.generate import MANIFEST, PORT
from tests.support.net.nginx import nginx
from tests.support.stored_runs import NAMES, copy_run
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.paced]
RUN = MANIFEST.replace("seconds = 3.0", "seconds = 10.0")


class Capture:
    """Records both directions of every connection through its relays."""

    def __init__(self) -> None:
        self._streams: dict[object, list[bytes]] = defaultdict(list)

    def content(self) -> bytes:
        return b"".join(b"".join(list(chunks)) for chunks in list(self._streams.values()))

    @contextmanager
    def relay(self, port: int) -> Iterator[int]:
        streams = self._streams

        class Recording(Flow):
            async def read(self, source: asyncio.StreamReader) -> bytes:
                streams[source].append(data := await super().read(source))
                return data

        running = Relay(port, (Recording(), Recording())).running()
        with closing(asyncio.new_event_loop()) as loop:
            front = loop.run_until_complete(running.__aenter__())
            thread = Thread(target=loop.run_forever)
            thread.start()
            try:
                yield front
            finally:
                loop.call_soon_threadsafe(loop.stop)
                thread.join()
                loop.run_until_complete(running.__aexit__(None, None, None))


@contextmanager
def training(invite: str, folder: Path) -> Iterator[Callable[[int], None]]:
    """Join, and yield a function that trains for a number of commits."""

    def train(commits: int) -> None:
        goal = peer.status()["commits"] + commits
        while peer.status()["commits"] < goal:
            batch = next(batches)
            model(input_ids=batch, labels=batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            learner.step(batch.numel())

    with geo_diloco.join(invite, run_dir=folder / "learner", pace_ms=100, elector=False) as peer:
        model = peer.build_model()
        optimizer = torch.optim.AdamW(model.parameters())
        learner, batches = peer.learner(model, optimizer), iter(peer.data())
        yield train


def plain_status(address: str, path: str, method: str = "GET") -> int:
    request = urllib.request.Request(f"http://{address}/v1/{path}", method=method)
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
            response.read()
            return response.status
    except urllib.error.HTTPError as error:
        error.close()
        return error.code


def test_a_capture_shows_neither_the_model_nor_the_token(tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text('admission = "open"\n' + RUN)
    capture, port, standby_port = Capture(), free_port("127.0.0.1"), free_port("127.0.0.1")
    home = tmp_path / "founder"
    with (
        capture.relay(port) as front,
        capture.relay(standby_port) as standby_front,
        geo_diloco.found(
            tmp_path / "run.toml", run_dir=home, port=port, announce=f"127.0.0.1:{front}", keep_contributions=True
        ) as founder,
    ):
        invite = Invite.parse(founder.invite)
        _, dht_port = tcp_of_maddr(invite.bootstraps[0])
        config = PeerConfig(run_dir=tmp_path / "standby", port=standby_port, announce=f"127.0.0.1:{standby_front}")
        with capture.relay(dht_port) as dht_front:
            invite = replace(invite, bootstraps=(invite.bootstraps[0].replace(f"/{dht_port}/", f"/{dht_front}/"),))
            with Standby(invite, config), training(invite.to_string(), tmp_path) as train:
                train(4)

        blobs = {path.name: path.read_bytes() for path in (home / "blobs").glob("[0-9a-f]" * 64)}
        samples = {name: data[len(data) // 2 :][:32] for name, data in blobs.items()}
        samples = {name: sample for name, sample in samples.items() if len(set(sample)) > 4}
        recorded = capture.content()
        assert invite.tls and invite.token and len(samples) >= 10  # weights, contributions and updates
        assert len(recorded) > sum(len(blobs[name]) for name in samples) // 2
        for secret in (*samples.values(), invite.token.encode(), invite.run.encode(), b"HTTP/1."):
            assert secret not in recorded

        # The control: the same search finds the model once it has crossed the relay in plain text.
        served = [name for name in samples if plain_status(founder.info.http, f"blobs/{name}/0") == 200]
        recorded = capture.content()
        assert len(served) >= 6 and all(samples[name] in recorded for name in served)
        for method, path in (("GET", "control"), ("POST", "order"), ("PUT", f"blobs/{served[0]}/0")):
            assert plain_status(founder.info.http, path, method) == 403


def test_a_private_run_behind_nginx(tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text('admission = "token"\n' + RUN)
    port, home = free_port("127.0.0.1"), tmp_path / "founder"
    with (
        nginx(tmp_path, port) as address,
        geo_diloco.found(tmp_path / "run.toml", run_dir=home, port=port, announce=address) as founder,
        Standby(
            Invite.parse(founder.invite), PeerConfig(run_dir=tmp_path / "standby", announce="127.0.0.1", port=0)
        ) as standby,
        training(founder.invite, tmp_path) as train,
    ):
        assert Invite.parse(founder.invite).contacts == (address,)
        train(4)
        assert fetch_status(Invite.parse(founder.invite))["commits"] >= 4
        wait_until(lambda: founder.status()["election"]["standbys"], "the standby's seat")
        assert "serves" in hand_over(home)
        wait_until(lambda: standby.status()["election"]["standbys"], "the dial back through nginx")
        train(2)
    log = (tmp_path / "access.log").read_text()
    assert "PUT /v1/blobs" in log and "GET /v1/control" in log


@pytest.mark.xdist_group("fixture-ports")
def test_a_stored_run_switches_to_tls_without_a_restart(tmp_path: Path) -> None:
    root = copy_run(NAMES[0], tmp_path)
    invite = (root / "invite.txt").read_text().strip()
    with (
        geo_diloco.found(root / "founder", port=PORT) as founder,
        Standby(Invite.parse(invite), PeerConfig(run_dir=root / "standby", announce="127.0.0.1")) as standby,
    ):
        addresses = founder.info.http, standby.info.http
        with training(invite, root) as train:
            train(1)
            assert [plain_status(each, "order") for each in addresses] == [200, 200]
            access(root / "founder", tls=True)
            train(2)
        assert [plain_status(each, "order") for each in addresses] == [403, 403]
        with training(invite, root / "newcomer") as train:
            train(1)
    with geo_diloco.found(root / "founder", port=PORT) as founder:
        assert Invite.parse(founder.invite).tls
        assert [plain_status(founder.info.http, path) for path in ("order", "status")] == [403, 200]
