"""Run SeaweedFS as an S3 server, and nginx in front of it or of a folder. Either can be killed and started again."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from pyarrow import fs

S3_KEYS = {"accessKey": "founder", "secretKey": "founder-secret"}
S3_VARIABLES = {
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_ACCESS_KEY_ID": S3_KEYS["accessKey"],
    "AWS_SECRET_ACCESS_KEY": S3_KEYS["secretKey"],
}
START_S = 120


class _Server:
    """Its files and its log are in `folder`."""

    def __init__(self, folder: Path, command: list[str], environment: dict[str, str]) -> None:
        self._folder = folder
        self._command = command
        self._environment = os.environ | environment
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self):
        try:
            self.start()
        except BaseException:
            self.kill()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def start(self) -> None:
        log = self._folder / f"{self._command[0]}.log"
        with log.open("ab") as out:
            self._process = subprocess.Popen(
                self._command, cwd=self._folder, env=self._environment, stdout=out, stderr=out
            )
        deadline = time.monotonic() + START_S
        while not self._is_ready():
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(log.read_text()[-3000:])
            time.sleep(0.2)

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def _is_ready(self) -> bool:
        raise NotImplementedError


class SeaweedFS(_Server):
    """Has `files` in two buckets: `public`, which anybody may read, and `private`, which needs S3_KEYS."""

    def __init__(
        self, folder: Path, files: dict[str, bytes], free_port: Callable[[], int], host: str = "127.0.0.1"
    ) -> None:
        identities = [
            {"name": "anonymous", "actions": ["Read:public", "List:public"]},
            {"name": "founder", "credentials": [S3_KEYS], "actions": ["Admin", "Read", "List", "Write"]},
        ]
        (folder / "s3.json").write_text(json.dumps({"identities": identities}))
        services = ("master", "volume", "filer", "s3")
        self._ports = {f"{service}.{kind}": free_port() for service in services for kind in ("port", "port.grpc")}
        flags = (
            "-dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.peers=none -volume.max=50 "
            "-master.volumeSizeLimitMB=16 -volume.minFreeSpace=1MiB -filer.localSocket=filer.sock "
            f"-s3 -s3.ip.bind={host} -s3.config=s3.json -s3.port.iceberg=0 -s3.localSocket=s3.sock"
        )
        ports = (f"-{flag}={port}" for flag, port in self._ports.items())
        one_volume_each = {"WEED_MASTER_VOLUME_GROWTH_COPY_1": "1"}
        super().__init__(folder, ["weed", "-logdir=.", "server", *flags.split(), *ports], one_volume_each)
        self._files = files
        self.endpoint = f"http://{host}:{self._ports['s3.port']}"

    def url(self, path: str) -> str:
        """Return a bucket's path as `--publish` and `--backup` take it."""
        return f"s3://{path}?endpoint_override={self.endpoint}&region=us-east-1"

    def client(self) -> fs.S3FileSystem:
        return fs.S3FileSystem(
            access_key=S3_KEYS["accessKey"],
            secret_key=S3_KEYS["secretKey"],
            endpoint_override=self.endpoint,
            region="us-east-1",
            allow_bucket_creation=True,
            retry_strategy=fs.AwsStandardS3RetryStrategy(max_attempts=1),
        )

    def sizes(self, path: str) -> dict[str, int]:
        """Return the size of every file below a path."""
        found = self.client().get_file_info(fs.FileSelector(path, recursive=True, allow_not_found=True))
        return {each.path: each.size for each in found if each.is_file}

    def write(self, path: str, content: bytes) -> None:
        with self.client().open_output_stream(path, compression=None) as out:
            out.write(content)

    def kill(self) -> None:
        super().kill()
        for flag, port in self._ports.items():  # the server has no option for the place of these
            if flag.endswith("grpc"):
                Path(f"/tmp/seaweedfs-{flag.partition('.')[0]}-grpc-{port}.sock").unlink(missing_ok=True)

    def _is_ready(self) -> bool:
        with suppress(OSError):
            for bucket in ("public", "private"):
                self.client().create_dir(bucket)
                for name, content in self._files.items():
                    self.write(f"{bucket}/{name}", content)
            return True
        return False


class Nginx(_Server):
    """`directives` are those of its one location, such as `root FOLDER;` or `proxy_pass URL;`."""

    def __init__(self, folder: Path, directives: str, port: int, host: str = "127.0.0.1") -> None:
        paths = "".join(f"{name}_temp_path {name};" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        (folder / "nginx.conf").write_text(
            "daemon off; master_process off; pid nginx.pid; events {} http {"
            f"log_format brief '$status $body_bytes_sent $uri'; access_log access.log brief; {paths}"
            f"types {{ text/html html; }} server {{ listen {host}:{port}; location / {{ {directives} }} }} }}"
        )
        super().__init__(folder, ["nginx", "-p", str(folder), "-c", "nginx.conf", "-e", "stderr"], {})
        self._address = host, port
        self.url = f"http://{host}:{port}"

    def requests(self) -> list[tuple[int, int, str]]:
        """Return the status, the bytes sent and the path of each request."""
        rows = (line.split() for line in (self._folder / "access.log").read_text().split("\n")[:-1])
        return [(int(status), int(size), path) for status, size, path in rows]

    def _is_ready(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(self._address) == 0
