"""Real founders, standbys and learners of a tiny model, each on a thread of the test's process."""

from __future__ import annotations

import threading
from contextlib import suppress
from dataclasses import replace

import torch

import geo_diloco
from geo_diloco.config import peer as peer_config
from geo_diloco.errors import SlowError, UserError
from geo_diloco.manifest import ElectionSpec, ModelSpec, StopSpec, SyncSpec
from geo_diloco.monitoring.health import assess
from geo_diloco.node import Founder
from geo_diloco.node.api.standby import Standby
from geo_diloco.planning.recipes.presets import demo_manifest
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.status import RunStatus
from tests.support.waiting import LEASE_S, LIMIT_S


def tiny_manifest(**changes):
    demo = demo_manifest()
    return replace(
        demo,
        model=ModelSpec(factory="tests.support.tiny_language:tiny_language", factory_arguments={"width": 4}),
        data=replace(demo.data, sequence_length=16, batch_size=2),
        inner=replace(demo.inner, schedule="constant"),
        sync=SyncSpec(interval_steps=4, num_fragments=2, overlap_steps=1),
        stop=StopSpec(),
        election=ElectionSpec(lease_seconds=LEASE_S, electors=3, one_machine=True),
        evaluation=replace(demo.evaluation, sequences=2),
        **changes,
    )


class Stopped(Exception):
    pass


class ThreadedPeer:
    """Starts at once. `error` is what ended it, and `handle` is set once it is up."""

    def __init__(self, folder):
        self.folder, self.handle, self.error = folder, None, None
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._guarded, daemon=True)
        self._thread.start()

    def _guarded(self):
        try:
            with suppress(Stopped):
                self._run()
        except Exception as error:
            self.error = error

    def _check(self):
        if self._stop.is_set():
            raise Stopped

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        self.stop()

    def stop(self):
        self._stop.set()
        self._thread.join(LIMIT_S)
        assert not self._thread.is_alive()

    @property
    def commits(self):
        """0 if the peer does not answer. A peer that fails closes its handle before `error` is set."""
        with suppress(SlowError, UserError):
            return 0 if self.handle is None or self.error else self.handle.status()["commits"]
        return 0


class ThreadedServer(ThreadedPeer):
    """A founder, given a manifest or nothing, or a standby, given an invite."""

    def __init__(self, folder, source=None):
        self._source = source or folder
        super().__init__(folder)

    def _config(self, **settings):
        """Load the settings as `found` does, so that the `direct_peers` fixture applies."""
        usual = {"run_dir": self.folder, "port": 0, "port_mapping": False}
        return peer_config.load_peer_config(usual | settings, environment={})

    def _run(self):
        if isinstance(self._source, str):
            server = Standby(Invite.parse(self._source), self._config(announce="127.0.0.1"), check=self._check)
        else:
            server = Founder(self._source, self._config(), check=self._check)
        with server:
            self.handle = server
            while not self._stop.wait(0.05):
                if server.failure is not None:
                    raise server.failure


class ThreadedLearner(ThreadedPeer):
    def __init__(self, folder, invite, **settings):
        self._invite, self._settings = invite, {"pace_ms": 80, "port_mapping": False} | settings
        super().__init__(folder)

    def _run(self):
        with geo_diloco.join(self._invite, run_dir=self.folder, **self._settings) as peer:
            model = peer.build_model()
            optimizer = torch.optim.AdamW(model.parameters())
            learner = peer.learner(model, optimizer)
            self.handle = peer
            for batch in peer.data():
                if self._stop.is_set():
                    break
                model(input_ids=batch, labels=batch).loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                learner.step(batch.numel())


def health_of(status):
    return assess(RunStatus.parse(status))
