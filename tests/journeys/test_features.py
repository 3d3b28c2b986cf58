"""Each feature of the commands works with and without a group."""

import configparser
import json
import shlex
import signal
import subprocess
from dataclasses import replace

import pytest
from safetensors.torch import load_file

from benchmarks.support.bucket import Nginx
from geo_diloco.config import load_manifest
from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.manifest import AdaptiveSpec, ModelSpec
from geo_diloco.node.corpus_index import read_index
from geo_diloco.node.folder.rundir import PEER_FILES, RunDir, read_manifest
from tests.journeys.features import RunOfGroup, SingleRun
from tests.support.corpora import write
from tests.support.experts import DEEPSEEK
from tests.support.forks import PYTHON, REPOSITORY
from tests.support.lab_corpora import END, OPEN, mds, megatron
from tests.support.ports import free_port
from tests.support.waiting import LIMIT_S, is_alive

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(900)]


def restart(run):
    """A killed learner trains again as the same peer, and a killed `join` leaves no process behind."""
    run.serve()
    run.join("--volunteer", "--no-pause-on-battery")
    run.wait_merges()
    folder = run.folder()
    state = run.crash()
    assert state.run_dir == str(folder)
    run.wait(lambda: (state := run.peer_state()) and state.state == "training", "the learner to train")
    run.wait_merges()
    assert len(run.wait(run.syncers_status, "the status")["learners"]) == 1
    assert "killed by signal 9" in run.log("ada")
    below = run.below("ada")
    run.stop("ada", signal.SIGKILL)
    run.wait(lambda: not any(map(is_alive, below)), "the end of the learner")


def standby_restart(run):
    run.serve()
    run.join_with_standby()
    run.wait(lambda: (run.folder(of_standby=True) / "ports.json").exists(), "the standby")
    learner = run.peer_state().pid
    assert run.crash(of_standby=True).role == "standby"
    assert run.peer_state().pid == learner
    assert run.stop("ada") == 0


def at_login(run):
    """The stored command trains again from any folder, until the user gives it up."""
    run.serve()
    run.join("--at-login")
    run.wait_merges()
    assert run.stop("ada") == 0
    (entry,) = run.login_entries()
    settings = configparser.ConfigParser(interpolation=None)
    settings.read(entry)
    line = settings.get("Service", "ExecStart", fallback=None) or settings["Desktop Entry"]["Exec"]
    words = shlex.split(line)
    run.start("ada", *words[words.index("join") :], environment=run.environment("ada"), cwd="/", forks_children=True)
    run.wait_merges()
    assert [each["host"].split()[0] for each in run.wait(run.syncers_status, "the status")["learners"]] == ["ada"]
    assert run.stop("ada") == 0
    run.give_up_login()
    assert not run.login_entries()


def doctor(run):
    run.serve()
    run.wait(run.syncers_status, "the syncer")
    report = run.ask("ada", "doctor", run.invite)
    states = {each["check"]: each["state"] for each in report["checks"]}
    assert [states[each] for each in ("install", "accelerator", "invite", "syncer")] == ["ok"] * 4
    assert not list(run.root.glob("ada-home/**/*.key"))
    if isinstance(run, RunOfGroup):
        assert run.ask("owner", "group", "members") == []


def start_json(run):
    """The standard output has one object, whose invite trains."""
    command = [PYTHON, "-m", "geo_diloco", "start", "run.toml", "--run-dir", run.founder, *run.start_flags, "--json"]
    environment = run.environment("owner") | {"PYTHONPATH": str(REPOSITORY)}
    with subprocess.Popen(list(map(str, command)), stdout=subprocess.PIPE, env=environment, cwd=run.root) as owner:
        try:
            info = json.loads(owner.stdout.readline())
            assert info["run_dir"] == str(run.founder)
            run.begin("ada", "join", info["learner_invite"], "--pace", 50)
            run.wait_merges()
            run.command("owner", "finish", run.founder)
            assert run.ended("ada") == 0
            if not isinstance(run, RunOfGroup):
                owner.terminate()  # it would stay for a minute
            assert owner.wait(LIMIT_S) == 0
        finally:
            owner.kill()
        assert owner.stdout.read() == b""


def detach_and_backup(run):
    """The standby takes over, and its backup restores commits that the owner's machine has never seen."""
    run.serve()
    run.join_with_standby("--backup", "backups", "--backup-every", "1s")
    run.wait_merges()
    run.stop("owner", signal.SIGKILL)
    run.serve("--detach")
    assert run.ended("owner") == 0
    assert "ada goes on with the run" in run.log("owner")
    standby = run.folder(of_standby=True)
    run.wait_merges(standby)
    info = run.wait(lambda: run.syncers_status(standby), "the status")
    commits = info["commits"]
    run.wait(lambda: (run.syncers_status(standby).get("backup", {}).get("commits") or 0) >= commits, "a backup")
    assert run.stop("ada") == 0
    location = run.root / "backups" / (info["run"] if isinstance(run, RunOfGroup) else "")
    restored = run.ask("owner", "restore", location, "--key", run.founder / "key.pem", "--run-dir", "restored")
    assert restored["commits"] >= commits


def ctrl_c(run):
    """At the owner, it hands a single run over and stops a group's. Elsewhere, only that machine leaves."""
    is_group = isinstance(run, RunOfGroup)
    run.serve()
    run.join_with_standby()
    run.wait_merges()
    run.wait_said("owner", "Ctrl-C stops the run on all machines" if is_group else "Ctrl-C hands the run over")
    run.wait_said("ada", "Ctrl-C stops only this machine" if is_group else "Ctrl-C leaves")

    def has_standby():
        standbys = run.syncers_status().get("election", {}).get("standbys", ())
        return any(each["here"] and each["stored_seq"] is not None for each in standbys)

    run.wait(has_standby, "the standby")
    assert run.press_ctrl_c("owner") == (130 if is_group else 0)
    if is_group:
        run.wait(lambda: not (run.peer_state() or run.peer_state(of_standby=True)), "the member to stop training")
        run.serve()
        run.wait_merges()
    else:
        run.wait_merges(run.folder(of_standby=True))
    below = run.below("ada")
    assert run.press_ctrl_c("ada") == 0
    run.wait(lambda: not any(map(is_alive, below)), "the end of ada's processes")
    assert "Traceback" not in run.log("ada")
    assert ("stopped training" if is_group else "leave: saved in") in run.log("ada")
    assert ("leaving: the learner first" if is_group else "leave: SIGINT") in run.log("ada")


def publish(run):
    """Downloads go through a folder behind nginx, also after a takeover. Only the open run has a page."""
    is_group = isinstance(run, RunOfGroup)
    manifest = run.root / "run.toml"
    manifest.write_text('admission = "open"\n' + manifest.read_text())  # a group's run is private all the same
    folder = run.root / "www"
    with Nginx(run.root, f"root {folder};", free_port()) as nginx:

        def wait_downloads():
            before = len(nginx.requests())
            run.wait(lambda: sum("/state/" in path for _, _, path in nginx.requests()[before:]) > 4, "downloads")

        run.serve("--publish", folder / "run", "--public-url", f"{nginx.url}/run")
        place = "ada" if is_group else "run"  # a member serves many runs, and gives each a folder of its own
        run.join_with_standby("--publish", folder / place, "--public-url", f"{nginx.url}/{place}")
        run.wait_merges()
        wait_downloads()
        run.stop("owner", signal.SIGKILL)
        run.serve("--detach")
        assert run.ended("owner") == 0
        standby = run.folder(of_standby=True)
        run.wait(lambda: run.syncers_status(standby).get("publishing", {}).get("uploaded_bytes"), "its uploads")
        wait_downloads()
        if not is_group:
            run.wait(lambda: '"ada"' in (folder / "run/run.json").read_text(), "ada on the page")
        assert run.stop("ada") == 0
    assert len(list(folder.rglob("index.html"))) == (0 if is_group else 1)


def waiting_list(run):
    """A machine that finds the run full waits, and trains once the other has left."""
    run.serve()
    run.wait(run.syncers_status, "the syncer")
    run.command("owner", "amend", run.founder, "--set", "places=1")
    invite = run.invite if isinstance(run, RunOfGroup) else run.founder / "invite-learner.txt"
    run.begin("ada", "join", invite, "--name", "ada", "--pace", 50)
    run.wait_merges()
    run.begin("bea", "join", invite, "--name", "bea", "--pace", 50)
    run.wait_said("bea", "number 1 of 1 on the waiting list")
    assert "places: 1, with 1 on the waiting list" in run.command("owner", "status", run.founder)
    assert run.stop("ada") == 0
    run.wait_merges()
    assert run.syncers_status()["num_waiting"] == 0


def lab_recipe(run):
    """Padded rows in MDS train a mixture of experts with all three options, through a takeover."""
    rows = [{"input_ids": each[:15] + [9] * 5, "attention_mask": [1] * len(each[:15]) + [0] * 5} for each in OPEN * 9]
    write(run.root / "mds", mds({"input_ids": "ndarray", "attention_mask": "ndarray:int8"}, rows, "zstd", 500))
    manifest = load_manifest(run.root / "run.toml")
    manifest = replace(
        manifest,
        model=ModelSpec(config=DEEPSEEK | {"eos_token_id": END}),
        data=replace(manifest.data, source=str(run.root / "mds"), serve=True, mask_documents=True),
        inner=replace(manifest.inner, z_loss=1e-4, decay_embeddings=False),
    )
    (run.root / "run.toml").write_text(toml_from_manifest(manifest))
    run.serve()
    run.join_with_standby()
    run.wait_merges()
    standby = run.folder(of_standby=True)
    run.stop("owner", signal.SIGKILL)
    run.serve("--detach")
    assert run.ended("owner") == 0
    run.wait_merges(standby)
    run.wait(lambda: "idle_experts" in str(run.syncers_status(standby).get("reported")), "the experts' report")
    run.command("owner", "export", standby, "--to", run.root / "model")
    weights = load_file(run.root / "model/model.safetensors")
    assert weights["model.layers.1.mlp.gate.e_score_correction_bias"].any()
    assert "adding the end token (id 0)" in run.command("owner", "preview", "run.toml")


def lab_corpus(run):
    """A planned run trains on a small Megatron corpus, whose shares are slices of chunks, through a takeover."""
    write(run.root / "tokens", megatron(OPEN * 20, "web"))
    manifest = load_manifest(run.root / "run.toml")
    manifest = replace(
        manifest,
        data=replace(manifest.data, source=str(run.root / "tokens/web"), serve=True, end_token=END),
        adaptive=AdaptiveSpec(mu=0.0),
    )
    (run.root / "run.toml").write_text(toml_from_manifest(manifest))
    run.serve()
    run.join_with_standby()
    run.wait_merges()
    standby = RunDir(run.folder(of_standby=True))
    run.stop("owner", signal.SIGKILL)
    run.serve("--detach")
    assert run.ended("owner") == 0
    run.wait_merges(standby.root)
    index = read_index(read_manifest(standby), standby.assets)
    assert index.num_chunks < index.num_shares
    assert "adding the end token (id 0)" in run.command("owner", "preview", "run.toml")


def careful_defaults(run):
    """Tables in a Turkish code page train in private, and an excluded one stays out of the next stage."""
    (run.root / "tables").mkdir()
    for name in ("good", "junk", "fine"):
        rows = "".join(f"{name}: mağaza saat {n} açılır\n" for n in range(2000))
        (run.root / "tables" / f"{name}.csv").write_text(f"text\n{rows}", "cp1254")
    manifest = load_manifest(run.root / "run.toml")
    data = replace(manifest.data, source=str(run.root / "tables"), serve=True)
    (run.root / "run.toml").write_text(toml_from_manifest(replace(manifest, data=data)))
    run.begin("owner", "preview", "run.toml", name="refused")
    assert run.ended("refused") and "data.encoding" in run.log("refused")

    (run.root / "run.toml").write_text(toml_from_manifest(replace(manifest, data=replace(data, encoding="cp1254"))))
    run.serve()
    run.join()
    run.wait_merges()
    assert read_manifest(RunDir(run.founder)).admission == "token"
    assert not any(each.stat().st_mode & 0o077 for each in (run.founder, run.folder()))
    run.command("owner", "amend", run.founder, "--set", "exclude=junk.csv")
    run.command("owner", "init", "next.toml", "--from", run.founder, "--device", "cpu", "--tokens", "100k")
    lines = run.command("owner", "preview", "next.toml", "--json").splitlines()
    rows = [json.loads(line) for line in lines if line.startswith("{")]
    text = b"".join(bytes(each["input_ids"]) for each in rows)
    assert "mağaza".encode() in text and b"junk" not in text


def unknown_files(root):
    """A member deletes its runs' folders as a whole. Hidden files are the drafts of killed peers."""
    folders = [each.parent for each in root.rglob("manifest.json") if "group-run-" not in str(each)]
    known = [*PEER_FILES, *(each.name for each in RunDir(root).named_paths()), ".*", "peer-*"]
    paths = [path for folder in folders if (folder / "lock").exists() for path in folder.iterdir()]
    return [path for path in paths if not any(map(path.match, known))]


@pytest.mark.parametrize("kind", [SingleRun, RunOfGroup], ids=["single", "group"])
@pytest.mark.parametrize(
    "feature",
    [
        restart,
        standby_restart,
        at_login,
        doctor,
        start_json,
        detach_and_backup,
        ctrl_c,
        publish,
        waiting_list,
        lab_recipe,
        lab_corpus,
        careful_defaults,
    ],
)
def test_feature(tmp_path, feature, kind):
    with kind(tmp_path) as run:
        feature(run)
    assert unknown_files(tmp_path) == [], "`remove` would take these for the user's; add them to PEER_FILES"


def test_doctor_tells_an_absent_owner_from_a_relay_that_is_down(tmp_path):
    with SingleRun(tmp_path) as run:
        run.begin("relay", "bootstrap", "--relay", "--port", 0, "--http-port", 0, "--json")
        invite = run.ask("owner", "group", "create", "lab", "--relay", run.wait_printed("relay")["relay"])["invite"]
        assert run.ask("ada", "doctor", invite)["findings"] == []
        assert run.stop("relay") == 0
        run.begin("ada", "doctor", invite, "--json")
        assert run.ended("ada") == 1
        assert [each["code"] for each in run.printed("ada")["findings"]] == ["syncer-relay-down"]
