"""A run publishes its downloads and its page to SeaweedFS behind nginx, or to a folder that nginx serves."""

import json
import shutil
import signal
from contextlib import contextmanager, suppress

import pytest

from benchmarks.support.bucket import S3_VARIABLES, Nginx, SeaweedFS
from geo_diloco.runtime.wire.invite import Invite
from tests.fixtures.generate import MANIFEST
from tests.support.peers import Peers
from tests.support.ports import free_port
from tests.support.urls import open_url
from tests.support.waiting import LEASE_S
from tests.support.without_dht import without_dht  # noqa: F401

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not (shutil.which("weed") and shutil.which("nginx")), reason="needs SeaweedFS and nginx"),
]
TEXT = "".join(f"The secret recipe number {n} needs {n % 7} eggs.\n" for n in range(4000))


class PublishedRun(Peers):
    def __init__(self, root, location, nginx, settings=""):
        super().__init__(root)
        self.nginx = nginx
        self.location = location
        self.url = f"{nginx.url}/run"
        (root / "corpus.txt").write_text(TEXT)
        manifest = MANIFEST.replace("lease_seconds = 3.0", f"lease_seconds = {LEASE_S}")
        manifest = manifest.replace("data = {", f'data = {{ source = "{root / "corpus.txt"}", serve = true,')
        manifest = manifest.replace("every_seconds = 0", "every_seconds = 1").replace("10000", "1000000")
        (root / "run.toml").write_text(settings + manifest)

    def open(self):
        flags = "--run-dir", self.root / "founder", "--port", 0, "--publish", self.location, "--public-url", self.url
        self.start("founder", "start", self.root / "run.toml", "--json", *flags)
        self.info = self.wait_printed("founder")

    def page(self):
        with suppress(OSError), open_url(f"{self.url}/run.json") as answer:
            return json.load(answer)
        return {}

    def downloads(self, folder="state"):
        return [path for status, _, path in self.nginx.requests() if status == 200 and f"/{folder}/" in path]

    def wait_downloads(self):
        before = len(self.downloads())
        self.wait(lambda: len(self.downloads()) > before + 10, "downloads through nginx")

    def wait_trained(self, name):
        def has_merged():
            return any(each["tokens_merged"] for each in self.syncer()[1].get("learners", ()) if name in each["host"])

        self.wait(has_merged, f"{name}'s work")


@contextmanager
def served_folder(root):
    (root / "www").mkdir()
    with Nginx(root, f"root {root / 'www'};", free_port()) as nginx:
        yield nginx


def test_a_public_run_outlives_its_bucket_a_damaged_file_and_its_founder(tmp_path, monkeypatch):
    for name, value in S3_VARIABLES.items():
        monkeypatch.setenv(name, value)
    (tmp_path / "s3").mkdir()
    with (
        SeaweedFS(tmp_path / "s3", {"other": b"data"}, free_port) as bucket,
        Nginx(tmp_path, f"proxy_pass {bucket.endpoint}/public/;", free_port()) as nginx,
        PublishedRun(tmp_path, bucket.url("public/run"), nginx, 'admission = "open"\n') as run,
    ):
        run.open()
        invite = run.wait(run.page, "the page")["invite"]
        assert not (Invite.parse(invite).token or Invite.parse(invite).secret)
        with open_url(f"{run.url}/index.html") as answer:
            assert answer.headers["Content-Type"].startswith("text/html")
        standby = "--no-train", "--announce", "127.0.0.1", "--port", 0, "--run-dir", tmp_path / "standby"
        run.start("standby", "join", run.info["invite"], *standby, "--publish", run.location)
        run.learner("ada", invite, "--name", "ada")
        run.wait_trained("ada")
        run.wait_downloads()
        run.wait(lambda: len(run.downloads()) > len(set(run.downloads())) + 10, "files that both have downloaded")
        assert run.downloads("files")

        # Everybody needs the file that was downloaded first, whereas learners read different chunks of the corpus.
        needed = f"public{run.downloads('files')[0]}"
        damaged = bucket.sizes("public/run/files")
        for path, size in damaged.items():
            bucket.write(path, bytes(size))
        run.learner("bob", invite, "--name", "bob")
        run.wait_trained("bob")
        (repaired,) = (path for path in bucket.sizes("public/run/files") if path.startswith(f"{needed[:-6]}-"))
        assert bucket.client().open_input_file(repaired).read() != bytes(damaged[needed])

        bucket.kill()
        run.wait(lambda: run.status("founder").get("publishing", {}).get("problem"), "the founder to notice")
        run.wait_commits(8)
        run.start("status", "status", tmp_path / "founder")
        run.ended("status")
        assert "The servers carry all downloads" in run.log("status")
        bucket.start()
        run.wait_downloads()

        run.wait(lambda: len(run.status("founder").get("election", {}).get("roster", ())) == 3, "three electors")
        run.stop("founder", signal.SIGKILL)
        run.wait(lambda: run.status("standby").get("publishing", {}).get("uploaded_bytes"), "the standby to publish")
        run.wait_downloads()
        run.wait(lambda: Invite.parse(run.page()["invite"]).contacts != Invite.parse(invite).contacts, "its invite")

        run.run("finish", "finish", tmp_path / "founder")
        assert [run.ended(name) for name in ("ada", "bob")] == [0, 0]
        run.stop("standby")
        page = run.page()
        assert (page["state"], page["invite"], page["training"]) == ("finished", "", [])
        assert sum(each["tokens"] for each in page["leaders"]) == page["tokens"]
        assert {each["name"] for each in page["leaders"]} <= {"ada", "bob"}
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "another-machine"))
        said = run.run("late", "join", invite, "--run-dir", tmp_path / "late")
        assert f"the run is finished, and nobody serves it any more; its result is at {run.url}/index.html" in said


def test_nothing_of_a_private_run_is_readable(tmp_path):
    with (
        served_folder(tmp_path) as nginx,
        PublishedRun(tmp_path, tmp_path / "www/run", nginx) as run,
    ):
        run.open()
        run.learner("ada", run.info["learner_invite"])
        run.wait_downloads()
        assert run.downloads("files")
        run.stop("ada")
        run.stop("founder")
    files = [path for path in (tmp_path / "www").rglob("*") if path.is_file()]
    assert {path.parent.name for path in files if not path.name.startswith("geo-diloco-")} == {"files", "state"}
    published = b"".join(path.name.encode() + path.read_bytes() for path in files)
    blobs = [*tmp_path.glob("founder/blobs/*"), *tmp_path.glob("founder/assets/.blobs/*")]
    secrets = [run.info["run"].encode(), b"secret recipe", *(path.name[:16].encode() for path in blobs)]
    secrets += [path.read_bytes()[-24:] for path in blobs if path.stat().st_size]
    assert len(blobs) > 4
    assert not [each for each in secrets if each in published]


def test_machines_that_sleep_through_the_end_are_told(tmp_path):
    with served_folder(tmp_path) as nginx, PublishedRun(tmp_path, tmp_path / "www/run", nginx) as run:
        manifest = (tmp_path / "run.toml").read_text().replace("sync = {", "sync = { places = 1,")
        (tmp_path / "run.toml").write_text(f'admission = "open"\n{manifest}')
        run.open()
        invite = run.wait(run.page, "the page")["invite"]
        run.learner("ada", invite, "--name", "ada", "--no-elector")
        run.wait_trained("ada")
        run.learner("bob", invite)
        run.wait(lambda: "waiting list" in run.log("bob"), "bob to wait")
        with run.asleep("ada"), run.asleep("bob"):
            run.run("finish", "finish", tmp_path / "founder")
            run.wait(lambda: run.page()["state"] == "finished", "the last page")
            run.stop("founder")
        assert [run.ended(name) for name in ("ada", "bob")] == [0, 0]
        assert all(f"its result is at {run.url}/index.html" in run.log(name) for name in ("ada", "bob"))
