"""Flower's FedAvgM, with rounds of a fixed duration and messages in float16 or 8 bits.

It uses `start_server` and `start_client`, which keep one process and one stream per client. Their successor, the
SuperNode, polls every three seconds and by default starts a process for each message.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Any

import grpc
import numpy as np
import torch
from flwr.client import NumPyClient, start_client
from flwr.common import FitIns, NDArrays, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import ServerConfig, start_server
from flwr.server.strategy import FedAvgM

from benchmarks.race.task import LEARNERS, ByteTransformer, flatten, load_weights
from benchmarks.race.tools import eight_bits
from benchmarks.race.worker import PORT, Job, PacedSteps, publish

TRANSFERS_S = 20.0
"""The part of a round's timeout that is meant for its transfers, unless the settings give one."""


def encode(job: Job, vector: Any) -> Any:
    if job.settings.get("bits") == 8:
        return eight_bits.pack(eight_bits.as_rows(torch.as_tensor(vector), job.task.width)).numpy()
    return np.asarray(vector).astype(np.float16)


def decode(array: Any) -> Any:
    """Undo `encode`. The model's size is a multiple of its width, so there is no padding."""
    return eight_bits.unpack(torch.tensor(array)).flatten().numpy() if array.dtype == np.int8 else array


class CompressingFedAvgM(FedAvgM):
    """Sends weights and receives changes in fewer bits, and keeps the global weights in float32."""

    def __init__(self, job: Job) -> None:
        self._job, self._checkpoint = job, job.folder / "checkpoint.npy"
        self._is_resumed = self._checkpoint.exists()
        initial = flatten(ByteTransformer(job.task, job.seed).parameters()).numpy()
        self._weights = np.load(self._checkpoint) if self._is_resumed else initial
        super().__init__(
            fraction_evaluate=0.0,
            initial_parameters=ndarrays_to_parameters([self._weights]),
            evaluate_fn=self._store,
            server_learning_rate=job.settings["lr"],
            server_momentum=job.settings["momentum"],
        )

    def _store(self, server_round: int, arrays: NDArrays, config: dict[str, Any]) -> None:
        if server_round > 0:
            self._weights = arrays[0].astype(np.float32)
            publish(self._job.folder, [torch.from_numpy(self._weights)])
            np.save(draft := self._job.folder / "draft.npy", self._weights)
            draft.replace(self._checkpoint)

    def configure_fit(self, server_round: int, parameters: Any, client_manager: Any) -> list[tuple[Any, FitIns]]:
        if server_round == 1:
            client_manager.wait_for(LEARNERS)
            self._job.wait_for_start()
        is_known = server_round == 1 and not self._is_resumed  # every client builds the initial weights
        message = FitIns(ndarrays_to_parameters([] if is_known else [encode(self._job, self._weights)]), {})
        return [(client, message) for client in list(client_manager.all().values())]

    def aggregate_fit(self, server_round: int, results: list[Any], failures: list[Any]) -> Any:
        for _, result in results:
            change = decode(parameters_to_ndarrays(result.parameters)[0])
            result.parameters = ndarrays_to_parameters([self._weights + change])
        return super().aggregate_fit(server_round, results, failures)


class TimedClient(NumPyClient):
    """Takes as many steps as fit into a round. FedAvgM weights its result by their number."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._model, self._optimizer = job.build()
        self._steps = PacedSteps(job, self._model)
        self._count = max(1, int(job.settings["interval_steps"] * job.speed))

    def fit(self, parameters: NDArrays, config: dict[str, Any]) -> tuple[NDArrays, int, dict[str, Any]]:
        if parameters:
            load_weights(self._model, torch.from_numpy(decode(parameters[0])))
        before = flatten(self._model.parameters())
        for _ in range(self._count):
            self._steps.backward(self._optimizer)
            self._optimizer.step()
        return [encode(self._job, (flatten(self._model.parameters()) - before).numpy())], self._count, {}


def coordinator(job: Job) -> None:
    timeout_s = job.settings["interval_steps"] * job.step_s + job.settings.get("transfers_s", TRANSFERS_S)
    config = ServerConfig(num_rounds=10**6, round_timeout=timeout_s)
    start_server(server_address=f"{job.address}:{PORT}", config=config, strategy=CompressingFedAvgM(job))


def learner(job: Job) -> None:
    client = TimedClient(job).to_client()
    (job.folder / f"{job.name}.ready").touch()
    while True:  # connecting again keeps the optimizer's state when the server restarts
        with suppress(grpc.RpcError):
            start_client(server_address=f"{job.coordinator}:{PORT}", client=client, insecure=True)
        time.sleep(0.5)
