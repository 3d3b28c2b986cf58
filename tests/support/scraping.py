"""Read `/metrics`, directly or through a real Prometheus on loopback."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.error import URLError
from urllib.parse import urlencode, urlsplit

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from tests.support.ports import free_port
from tests.support.torchrun import REPOSITORY
from tests.support.urls import open_url

KIT = REPOSITORY / "bootstrap/monitoring"
needs_prometheus = pytest.mark.skipif(
    not (shutil.which("prometheus") and shutil.which("promtool")), reason="needs prometheus and promtool"
)


def fetch(url: str) -> str:
    """Return the body, or an empty string if the server is not ready."""
    try:
        with open_url(url, timeout=30) as response:
            return response.read().decode()
    except URLError:
        return ""


def samples(text: str, name: str) -> list[Sample]:
    families = text_string_to_metric_families(text)
    return [each for family in families for each in family.samples if each.name == f"geo_diloco_{name}"]


def value(url: str, name: str) -> float | None:
    return next((each.value for each in samples(fetch(url), name)), None)


def role(url: str) -> str | None:
    return next((each.labels["role"] for each in samples(fetch(url), "info")), None)


def promtool(*arguments: str, stdin: str = "") -> None:
    result = subprocess.run(["promtool", *arguments], cwd=KIT, input=stdin, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


@contextmanager
def prometheus(folder: Path, **urls: list[str]) -> Iterator[Callable[[str], list[dict]]]:
    """Run the kit's configuration with these URLs as each job's targets. Yields a query function."""
    config = yaml.safe_load((KIT / "prometheus.yml").read_text())
    config["global"] = {"scrape_interval": "2s", "evaluation_interval": "2s"}
    for job in config["scrape_configs"]:
        targets = urls[job["job_name"].removeprefix("geo-diloco-")]
        job["static_configs"] = [{"targets": [urlsplit(url).netloc for url in targets]}]
    shutil.copytree(KIT, folder)
    (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    address = f"127.0.0.1:{free_port()}"

    def query(expression: str) -> list[dict]:
        text = fetch(f"http://{address}/api/v1/query?{urlencode({'query': expression})}")
        return json.loads(text)["data"]["result"] if text else []

    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={address}"]
    with subprocess.Popen(["prometheus", "--log.level=warn", *flags], cwd=folder) as process:
        try:
            yield query
        finally:
            process.kill()
