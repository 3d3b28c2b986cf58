"""Real peers of every role are scraped, and a real Prometheus answers the kit's queries."""

import json
import re
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from urllib.parse import urlsplit

import pytest
import torch
from typer.testing import CliRunner

import geo_diloco
from geo_diloco.cli.app import app
from geo_diloco.config import PeerConfig
from geo_diloco.errors import ConfigError
from geo_diloco.node.api.standby import Standby
from geo_diloco.runtime.wire.invite import Invite
from tests.fixtures.generate import MANIFEST
from tests.support.forks import PYTHON
from tests.support.owner import until
from tests.support.peers import Peers
from tests.support.ports import free_port
from tests.support.scraping import KIT, fetch, needs_prometheus, prometheus, promtool, role, value
from tests.support.tensorboard_logs import read
from tests.support.torchrun import run_ranks

pytestmark = pytest.mark.integration


def found(root, commits=10000, **settings):
    manifest = MANIFEST.replace("every_seconds = 0", "every_seconds = 5").replace("seconds = 3.0", "seconds = 10.0")
    (root / "run.toml").write_text('admission = "token"\n' + manifest.replace("10000", str(commits)))
    return geo_diloco.found(root / "run.toml", run_dir=root / "founder", **settings)


def train(peer):
    model = peer.build_model()
    optimizer = torch.optim.AdamW(model.parameters())
    learner = peer.learner(model, optimizer)
    for batch in peer.data():
        loss = model(input_ids=batch, labels=batch).loss
        loss.backward()
        learner.report_metrics({"grad_norm": torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)})
        optimizer.step()
        optimizer.zero_grad()
        if learner.step(batch.numel(), loss):
            return


@contextmanager
def running(work, invite, **settings):
    with ThreadPoolExecutor(1) as pool, geo_diloco.join(invite, **settings) as peer:
        future = pool.submit(work, peer)
        try:
            yield peer
        finally:
            peer.request_stop("the test is over")
            with suppress(SystemExit):
                future.result()


@pytest.mark.paced
def test_a_short_run_is_scraped_and_logged(tmp_path):
    with found(tmp_path, commits=2, metrics=free_port()) as founder:
        url = founder.metrics_url
        assert (urlsplit(url).hostname, role(url)) == ("127.0.0.1", "syncer")
        with pytest.raises(ConfigError, match="give a free port"):
            geo_diloco.join(founder.invite, run_dir=tmp_path / "learner", metrics=urlsplit(url).port)
        with geo_diloco.join(founder.invite, run_dir=tmp_path / "learner", metrics=0, pace_ms=30) as peer:
            assert role(peer.metrics_url) == "starting"
            train(peer)
            until(lambda: value(peer.metrics_url, "training_steps"))
            founder.wait_finished()
        until(lambda: value(url, "finished"))
        status = founder.status()
        assert value(url, "merged_tokens") == status["tokens_total"] > 0
    socket.create_server(("127.0.0.1", urlsplit(url).port)).close()  # the port was released
    arguments = ["tensorboard", str(founder.run_dir), "--logdir", str(tmp_path / "logs")]
    assert CliRunner().invoke(app, arguments, catch_exceptions=False).exit_code == 0
    last = read(tmp_path / "logs" / status["run"][:8], "loss/heldout")[-1]
    assert last == (status["tokens_total"], pytest.approx(status["heldout"][-1][1]))


def check_queries(query, run):
    """Every query of the Grafana dashboard, and every metric that an alert uses, has data."""
    panels = json.loads((KIT / "grafana.json").read_text())["panels"]
    empty = [target["expr"] for panel in panels for target in panel["targets"]]
    empty += re.findall(r"geo_diloco_\w+(?:\{.*?\})?", (KIT / "alerts.yml").read_text())
    deadline = time.monotonic() + 60
    while empty := [each for each in empty if not query(each.replace("$run", run).replace("$__rate_interval", "1m"))]:
        assert time.monotonic() < deadline, empty
        time.sleep(1)


@pytest.mark.slow
@needs_prometheus
def test_prometheus_scrapes_every_role_through_a_handover(tmp_path, monkeypatch):
    monkeypatch.setattr("sys.executable", PYTHON)  # for the learner's standby
    with ExitStack() as stack:
        enter = stack.enter_context
        flags = ["--host=127.0.0.1", "--port=0", "--http-port=0", "--json", f"--state-dir={tmp_path}/bootstrap"]
        peers = enter(Peers(tmp_path))
        peers.start("bootstrap", "bootstrap", *flags)
        bootstrap = peers.wait_printed("bootstrap")
        shared = {"metrics": 0, "backup": tmp_path / "backup", "backup_every": 3}
        founder = enter(found(tmp_path, bootstraps=bootstrap["maddrs"], **shared))
        shared |= {"announce": "127.0.0.1", "port": 0}
        standby = enter(Standby(Invite.parse(founder.invite), PeerConfig(run_dir=tmp_path / "standby", **shared)))
        port = shared["metrics"] = free_port(2)
        learner = enter(running(train, founder.invite, run_dir=tmp_path / "learner", pace_ms=400, **shared))
        settings = {"run_dir": tmp_path / "follower", "metrics": 0, "elector": False}
        follower = enter(running(geo_diloco.Peer.follow, founder.invite, **settings))
        servers = [founder.metrics_url, standby.metrics_url, f"http://127.0.0.1:{port + 1}/metrics"]
        learners = [learner.metrics_url, follower.metrics_url]
        until(lambda: role(servers[2]) == "standby")
        query = enter(prometheus(tmp_path / "kit", bootstrap=bootstrap["urls"], server=servers, learner=learners))
        until(lambda: len(query("up == 1")) == 6 and len(query("geo_diloco_connected == 1")) == 5)
        assert list(map(role, servers + learners)) == ["syncer", "standby", "standby", "learner", "follower"]
        (run,) = {each["metric"]["run"] for each in query("geo_diloco_info")}
        check_queries(query, run)
        for url in (*servers, *learners, bootstrap["urls"][0] + "/metrics"):
            promtool("check", "metrics", stdin=fetch(url))
        until(lambda: value(servers[0], "failover_possible") and not query("ALERTS"))

        founder.close()
        until(lambda: query('ALERTS{alertname="GeoDilocoServerDown"}'))
        check_queries(query, run)


@pytest.mark.slow
@pytest.mark.usefixtures("direct_peers")
def test_a_failing_backup_shows_until_it_recovers(tmp_path):
    link = tmp_path / "mount"
    (tmp_path / "disk").mkdir()
    link.symlink_to("disk")
    with found(tmp_path, metrics=0, backup=link / "backup", backup_every=1) as founder:
        url = founder.metrics_url
        until(lambda: value(url, "backup_success_timestamp_seconds"))
        (tmp_path / "disk").rename(tmp_path / "unmounted")
        with running(train, founder.invite, run_dir=tmp_path / "learner", pace_ms=200, elector=False):
            until(lambda: value(url, "backup_failures") and value(url, "backup_pending_seconds") > 3)
        (tmp_path / "unmounted").rename(tmp_path / "disk")
        until(lambda: value(url, "backup_failures") == value(url, "backup_pending_seconds") == 0)
    with geo_diloco.found(founder.run_dir) as resumed:
        assert role(resumed.metrics_url) == "syncer"
    with geo_diloco.found(founder.run_dir, metrics="none") as resumed:
        assert resumed.metrics_url is None


@pytest.mark.slow
def test_ranks_do_not_compete_for_a_port(tmp_path):
    with found(tmp_path) as founder:
        run_ranks(scrape_ranks, founder.invite, tmp_path, free_port(3))


def scrape_ranks(invite, root, port):
    torch.distributed.init_process_group("gloo")
    with geo_diloco.join(invite, run_dir=f"{root}/site", parallel="ddp", metrics=port) as peer:
        rank = peer.rank
        assert peer.metrics_url is None if rank else value(peer.metrics_url, "info") == 1
    with geo_diloco.join(invite, run_dir=f"{root}/{rank}", parallel="off", metrics=port) as peer:
        assert urlsplit(peer.metrics_url).port == int(port) + 2 * rank
        assert value(peer.metrics_url, "info") == 1
    torch.distributed.destroy_process_group()


@pytest.mark.slow
def test_tensorboard_follows_an_invite_to_the_end(tmp_path):
    with found(tmp_path, commits=10_000) as founder, Peers(tmp_path) as peers:
        peers.start("tensorboard", "tensorboard", founder.invite, f"--logdir={tmp_path}/logs")
        folder = tmp_path / "logs" / founder.info.run[:8]
        until(folder.exists)
        peers.learner("learner", founder.invite, "--no-elector")
        for tag in ("loss/train", "run/tokens_per_second"):
            until(lambda tag=tag: any(tag.encode() in each.read_bytes() for each in folder.glob("*tfevents*")))
        peers.run("finish", "finish", founder.run_dir)
        assert peers.ended("learner") == 0
        assert peers.ended("tensorboard") == 0
        assert read(folder, "loss/heldout")[-1][0] == founder.status()["tokens_total"]
        assert read(folder, "loss/train") and read(folder, "run/tokens_per_second")
