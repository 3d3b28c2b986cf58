"""`benchmarks.parts transfer` reports what it moved over the relay."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import threading
from pathlib import Path

import pytest
from typer.testing import CliRunner

from benchmarks.parts import commands
from benchmarks.parts.commands import app
from benchmarks.parts.transfer import TransferCase, measure_peer, measure_relayed
from geo_diloco.errors import ConfigError
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.signed import seal_snapshot
from geo_diloco.runtime.wire.urls import address_from_url
from tests.support.runtime.samples import RememberingPort, bytes_of, served, snapshot


def test_link_settings_are_parsed_and_invalid_ones_rejected() -> None:
    assert TransferCase.parse("10mbit,200ms") == TransferCase(bytes_per_s=1_250_000, round_trip_s=0.2)
    assert TransferCase.parse("10mbit,200ms", cap="9mbit").cap == 1_125_000
    with pytest.raises(ConfigError, match="--cap: 'quick' is not a rate"):
        TransferCase.parse("10mbit,200ms", cap="quick")
    for text in ("10mbit", "10mbit,200", "fast,200ms", "10mbit,-1ms", "10mbit,1e9ms", "10mbit,xms", "", ",100ms"):
        with pytest.raises(ConfigError, match=r"--relay .*; write RATE,RTT, such as 100mbit,100ms") as caught:
            TransferCase.parse(text)
        assert "\n" not in str(caught.value)


def test_a_rate_cap_is_refused_for_a_remote_peer() -> None:
    for more in ({"cap": "10mbit"}, {"congestion": ["bbr", "cubic"]}):
        with pytest.raises(ConfigError, match="--to: takes one --congestion and no --cap"):
            commands.transfer(to="127.0.0.1:1", **more)  # type: ignore[arg-type]


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.slow
def test_the_rate_stays_within_the_link_and_resent_bytes_are_counted() -> None:
    said: list[str] = []
    link = TransferCase(bytes_per_s=4_000_000, round_trip_s=0.02)
    result = measure_relayed(link, size=3_000_000, cuts=2, congestion=["system"], say=said.append)
    assert result["link_mbit_per_s"] == 32.0 and len(said) == 2
    assert [row["direction"] for row in result["rows"]] == ["up", "down"]
    for row in result["rows"]:
        assert 0.0 < row["rate_share"] <= 1.02
        assert 0.0 <= row["resent_share"] < 0.5
        assert row["control_rtt_p99_ms"] >= row["control_rtt_p50_ms"] >= 20.0
        assert row["tls_time_ratio"] == pytest.approx(row["seconds"] / row["plain_seconds"], rel=0.01)
        assert row["cuts"] == 2 and row["congestion"] == "system"
    json.dumps(result)


@pytest.mark.slow
@pytest.mark.usefixtures("virtual_time")
def test_a_cap_below_the_link_rate_keeps_the_queue_empty() -> None:
    link = TransferCase(bytes_per_s=4_000_000, round_trip_s=0.02, cap=2_000_000)
    result = measure_relayed(link, size=2_000_000, cuts=0, congestion=["system"], say=lambda line: None)
    assert result["cap_mbit_per_s"] == 16.0
    for row in result["rows"]:
        assert row["rate_share"] < 0.55
        assert row["control_rtt_p50_ms"] < 20.0 + 60.0, "with a full queue it is 120 ms"


def test_another_peers_snapshot_is_fetched_and_the_rate_reported(tmp_path: Path) -> None:
    served_at: list[str] = []
    stop = threading.Event()

    async def serve() -> None:
        store = BlobStore(tmp_path)
        theta, momentum = store.put(bytes_of(700_000, 1)), store.put(bytes_of(700_000, 2))
        whole = dataclasses.replace(snapshot(), theta=(theta,), momentum=(momentum,))
        async with served(store, RememberingPort(newest_snapshot=seal_snapshot(whole, Identity.generate()))) as it:
            served_at.append(address_from_url(it.url))
            await asyncio.to_thread(stop.wait)

    server = threading.Thread(target=lambda: asyncio.run(serve()))
    server.start()
    try:
        while not served_at:
            server.join(0.01)
        result = measure_peer(served_at[0], congestion="system", say=lambda line: None)
    finally:
        stop.set()
        server.join()
    (row,) = result["rows"]
    assert (row["direction"], row["bytes"], row["congestion"]) == ("down", 1_400_000, "system")
    assert row["mbit_per_s"] > 0 and row["control_rtt_p99_ms"] > 0


def test_a_bad_option_is_reported_in_one_line(closed_port: int) -> None:
    closed = f"127.0.0.1:{closed_port}"
    for flag, value in (("--relay", "10"), ("--congestion", "vegas"), ("--to", "nowhere"), ("--to", closed)):
        with pytest.raises(ConfigError, match=flag):
            CliRunner().invoke(app, ["transfer", flag, value], catch_exceptions=False)
