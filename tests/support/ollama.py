"""Run a real Ollama server on the loopback interface."""

import json
import os
import shutil
import subprocess
from contextlib import contextmanager, suppress

import pytest

from tests.support.ports import free_port
from tests.support.urls import open_url
from tests.support.waiting import LIMIT_S, wait_until


class Ollama:
    def __init__(self, home):
        self._address = f"127.0.0.1:{free_port()}"
        self.environment = os.environ | {"HOME": str(home), "OLLAMA_HOST": self._address, "OLLAMA_NO_CLOUD": "1"}

    def is_up(self):
        with suppress(OSError):
            return self._ask("version")

    def create(self, name, folder):
        words = ["ollama", "create", name, "--file", folder / "Modelfile"]
        result = subprocess.run(words, env=self.environment, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stderr

    def chat(self, name, messages, tools, **more):
        request = {"model": name, "messages": messages, "tools": tools, "stream": False, **more}
        return self._ask("chat", json.dumps(request | {"options": {"num_predict": 80, "num_thread": 1}}).encode())

    def prompt(self, name, messages, tools):
        return self.chat(name, messages, tools, _debug_render_only=True)["_debug_info"]["rendered_template"]

    def _ask(self, route, data=None):
        with open_url(f"http://{self._address}/api/{route}", data, LIMIT_S) as response:
            return json.load(response)


@contextmanager
def ollama_server(home):
    if not shutil.which("ollama"):
        pytest.skip("needs Ollama, which .ci/tools installs")
    server = Ollama(home)
    with (home / "ollama.log").open("wb") as log:
        process = subprocess.Popen(["ollama", "serve"], env=server.environment, stdout=log, stderr=log)
    try:
        wait_until(server.is_up, "Ollama's start", details=(home / "ollama.log").read_text)
        yield server
    finally:
        process.terminate()
        process.wait()
