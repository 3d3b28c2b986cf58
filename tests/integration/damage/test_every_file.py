"""Flip a bit in, truncate and delete each kind of file in the folders of a lone founder, a standby and a learner.

Each time the run must go on, or one error must name the file and a remedy, which the test carries out.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import time
from contextlib import ExitStack

import pytest

from geo_diloco.errors import GeoDilocoError
from geo_diloco.node import export
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.startup.repair import spare_base_path
from geo_diloco.runtime.storage.snapshots import snapshots_in
from geo_diloco.tools.admin.access.invites import create_invite
from geo_diloco.tools.admin.access.revocation import revoke
from geo_diloco.tools.admin.status import folder_status
from tests.support import damage
from tests.support.damage import commits_in, crash_image, run_remedy, save_snapshot, train, update_path
from tests.support.prepared import prepared
from tests.support.threaded_peers import ThreadedLearner, ThreadedServer, health_of, tiny_manifest
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

COMMON = [
    ".gitignore",
    "access.json",
    "chain.jsonl",
    "contacts.json",
    "lock",
    "log.jsonl",
    "manifest.json",
    "summary.json",
    "tape.jsonl",
    "vote.json",
]
COMMON += ["assets/data/stdlib.zst", "dht/*", "blobs/*:old-update", "blobs/*:new-update"]
SERVER = [
    "addresses.json",
    "chain-base.jsonl",
    "history.json",
    "invite.txt",
    "names.json",
    "people.jsonl",
    "ports.json",
    "state/chain-base.jsonl",
    "state/snapshot-*",
]
SERVER += ["blobs/*:theta", "blobs/*:momentum", "snapshots/*/*.f32", "snapshots/*/snapshot.json"]
JOINED = ["credential", "identity.key", "joined.json"]
CHECKPOINT = [f"checkpoint/*/{name}" for name in ("accounts.json", "digests.json", "extra.json", "state.safetensors")]
KINDS = {
    "founder": [
        *COMMON,
        *SERVER,
        *["access.lock", "dht.key", "invite-learner.txt", "invites.json", "key.pem", "layout.json", "token"],
        "founded-from",
    ],
    "standby": [*COMMON, *SERVER, *JOINED],
    "learner": [*COMMON, *JOINED, *CHECKPOINT, "data-consent", "assets/.blobs/*"],
}
"""Glob patterns, of which the last match is damaged. A suffix picks among the blobs."""
IN_CI = {"chain.jsonl", "blobs/*:new-update", "blobs/*:theta", "checkpoint/*/state.safetensors"}
ONE_WORKER = pytest.mark.xdist_group("damage")
CASES = [
    pytest.param(
        role,
        kind,
        how,
        id=f"{role}-{kind}-{how.__name__}",
        marks=[ONE_WORKER] if kind in IN_CI and how is damage.flip else [pytest.mark.weekly],
    )
    for role, kinds in KINDS.items()
    for kind in kinds
    for how in (damage.flip, damage.truncate, damage.delete)
]


def make_template(root, *, with_standby):
    """Leave the folders of a private run as after a power cut, with two snapshots or checkpoints each."""
    live, images = root / "live", root / "images"
    with ExitStack() as stack:
        founder = stack.enter_context(ThreadedServer(live / "founder", tiny_manifest(admission="token")))
        wait_until(lambda: founder.handle or founder.error, "the founder")
        create_invite(founder.folder, role="viewer", name="revoked")
        revoke(founder.folder, "revoked")
        wait_until(lambda: any(founder.folder.glob("snapshots/*/snapshot.json")), "the initial weights' archive")
        servers = [founder]
        if with_standby:
            servers.append(stack.enter_context(ThreadedServer(live / "standby", founder.handle.invite)))
            wait_until(lambda: founder.handle.status()["election"]["standbys"], "the standby")
        for visit in range(3):
            with ThreadedLearner(live / "learner", founder.handle.info.learner_invite) as learner:
                train(learner, 3, *servers)
            for server in servers if visit < 2 else ():
                wait_until(lambda server=server: server.commits == founder.commits > 0, "the standby to catch up")
                save_snapshot(server)
                if visit == 0:  # stands in for a compaction
                    shutil.copy(spare_base_path(RunDir(server.folder)), server.folder)
        for server in reversed(servers):  # the founder last, so that no copy is ahead of it
            crash_image(server, images / server.folder.name)
    shutil.copytree(live / "learner", images / "learner")
    for server in servers:
        image = images / server.folder.name
        shutil.copy(server.folder / "summary.json", image)
        # A standby would archive its own weights only after a minute.
        shutil.copytree(founder.folder / "snapshots", image / "snapshots", dirs_exist_ok=True)


def template_for(role):
    """Each worker has its own, because two copies of a peer cannot run at once."""
    with_standby = role == "standby"
    name = f"damage-{os.getpid()}-{with_standby}"
    return prepared(name, lambda root: make_template(root, with_standby=with_standby)) / "images"


def file_of(folder, kind):
    pattern, _, blob = kind.partition(":")
    if blob.endswith("update"):
        held = [each for each in commits_in(folder) if update_path(folder, each).exists()]
        return update_path(folder, held[-2 if blob == "new-update" else 0])
    if blob:
        return folder / "blobs" / getattr(snapshots_in(folder / "state")[-1], blob)[0].digest
    return max(path for path in folder.glob(pattern) if path.is_file())


@ONE_WORKER
@pytest.mark.parametrize("role", KINDS)
def test_the_cases_cover_every_file(role):
    folder = template_for(role) / role
    covered = {path for kind in KINDS[role] for path in folder.glob(kind.partition(":")[0])}
    assert not [path for path in folder.rglob("*") if path.is_file() and path not in covered]
    assert not [kind for kind in KINDS[role] if not any(folder.glob(kind.partition(":")[0]))]


def resume(root, invites, goal, codes):
    """Start every peer and wait until all have `goal` commits. Reform if `status` gives one of the codes."""
    with ExitStack() as stack:
        servers = [stack.enter_context(ThreadedServer(root / "founder"))]
        if (root / "standby").exists():
            servers.append(stack.enter_context(ThreadedServer(root / "standby", invites["standby"])))
        learner = stack.enter_context(ThreadedLearner(root / "learner", invites["learner"]))
        check_at = time.monotonic() + 8

        def is_merging():
            nonlocal check_at
            for peer in (*servers, learner):
                if peer.error is not None:
                    raise peer.error
            if codes and servers[0].handle is None and time.monotonic() > check_at:
                for found in health_of(folder_status(root / "founder")).problems:
                    if found.code in codes:
                        run_remedy(found.remedy, "reform", root / "founder", "--yes")
                check_at = time.monotonic() + 5
            return all(each.commits >= goal for each in (*servers, learner))

        wait_until(is_merging, "the learner's work to be merged")


@pytest.mark.parametrize(("role", "kind", "how"), CASES)
def test_the_run_goes_on_or_a_remedy_works(tmp_path, role, kind, how):
    template = template_for(role)
    root = shutil.copytree(template, tmp_path / "run")
    names = {"standby": "invite.txt", "learner": "invite-learner.txt"}
    invites = {key: (root / "founder" / name).read_text().strip() for key, name in names.items()}
    before = commits_in(root / "founder")
    path = file_of(root / role, kind)
    how(path)
    # The learner may have left before the founder's last entry, so that nobody has it.
    codes = {"vote.json": ["vote_lost"], "chain.jsonl": ["data_damaged"]}.get(kind, []) if role == "founder" else []
    try:
        resume(root, invites, len(before) + 2, codes)
    except GeoDilocoError as error:
        assert path.name in str(error)
        follow_advice(str(error), path, template / path.relative_to(root))
        resume(root, invites, len(before) + 2, codes)
    summary = json.loads((root / "founder" / "summary.json").read_text())
    assert summary["access"]["revoked"] == 1 and (codes or summary["lineage"] == 0)
    assert (root / "founder" / "invite-learner.txt").exists()
    export(root / role, tmp_path / "model")


def follow_advice(message, path, original):
    """Only secrets may have to come from the owner's copy, and shared files from another peer."""
    if starts_afresh := "remove the folder `checkpoint`" in message:
        shutil.rmtree(path.parent / "checkpoint", ignore_errors=True)
    if re.search(r"remove (it|that file)", message):
        path.unlink()
    elif not starts_afresh:
        assert re.search(r"restore|copy it", message) and path.name in ("key.pem", "manifest.json"), message
        shutil.copy(original, path)
