"""How the owner's commands choose electors, pick a chain head and parse settings."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from geo_diloco.common.observability import Counters
from geo_diloco.errors import ConfigError, DirectoryError, InviteError, ManifestError, RemoteProtocolError, RunDirError
from geo_diloco.manifest import CodecSpec, PeerId, RunId, RunManifest
from geo_diloco.manifest.codec_defaults import SPARSE_DOWN, SPARSE_ETA, SPARSE_UP, fallbacks
from geo_diloco.protocol.amendments import Changes
from geo_diloco.runtime.net.client import Session
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.status import OfferInfo, RunStatus, build_status, rule_infos
from geo_diloco.runtime.wire.urls import address_from_url
from geo_diloco.tools.admin import handover, locate, owner
from geo_diloco.tools.admin import reform as reforming
from geo_diloco.tools.admin.amend import _parse_settings, _warnings, parse_proposal, send_amendment
from geo_diloco.tools.admin.handover import _successor, hand_over
from geo_diloco.tools.admin.owner import _checked_status, load_owned_run, open_finder, wait_syncer
from geo_diloco.tools.admin.reform import ALL_LIVE, PeerReport, ReformPlan, _make_plan, _online_peers, _syncer_claim
from tests.support.protocol.standing import StandbyHarness, seated_chain
from tests.support.runtime import samples

A, B, C, D = (letter * 64 for letter in "abcd")
MANIFEST = replace(RunManifest(), model=replace(RunManifest().model, config={"model_type": "llama"}))
RULES: dict[str, Any] = {
    **{name: rule.model_dump() for name, rule in rule_infos(RunManifest().rules(), ()).items()},
    "commits": {"value": 0, "amended_at": None},
    "tokens": {"value": 0, "amended_at": None},
    "minutes": {"value": 5.0, "amended_at": None},
    "eta": {"value": 0.7, "amended_at": None},
    "mu": {"value": 0.5, "amended_at": None},
    "quorum": {"value": 2, "amended_at": 7},
    "grace": {"value": True, "amended_at": None},
    "grace_gamma": {"value": 0.5, "amended_at": None},
    "codec_up": {"value": "int4:128", "amended_at": 7},
    "codec_up_choices": {"value": "bf16:64", "amended_at": 7},
    "codec_down": {"value": "int4:64", "amended_at": None},
}


def status(
    peer: str, *, seq: int, held: int | None = None, lineage: int = 0, host: str = "", **more: Any
) -> dict[str, Any]:
    """Return the status of a reachable peer in a run with three electors."""
    election = {
        "seat": {"peer": peer, "enrolment": f"disk {peer[0]}", "host": host or peer[0], "address": f"{peer[0]}:1"},
        "best": [lineage, 3, seq, f"{seq:064d}"],
        "held": [lineage, 3, seq if held is None else held],
        "offers": [],
        "roster": [A, B, C],
    }
    return {"role": "follower", "election": election | more}


def offer(peer: str, *, seq: int) -> dict[str, Any]:
    return {"peer": peer, "enrolment": f"disk {peer[0]}", "host": peer[0], "address": "", "held": [0, 3, seq]}


def report(raw: dict[str, Any], url: str = "u") -> PeerReport:
    parsed = RunStatus.model_validate(raw)
    return PeerReport(
        url=url, status=parsed, election=parsed.election, enrolments=raw["election"].get("enrolments", {})
    )


def make_plan(
    statuses: dict[str, dict[str, Any]],
    *electors: str,
    offers: tuple[dict[str, Any], ...] = (),
    one_machine: bool = False,
) -> ReformPlan:
    reports = {url: report(raw, url) for url, raw in statuses.items()}
    present = _online_peers(reports, {each["peer"]: OfferInfo(**each) for each in offers})
    return _make_plan(reports, present, list(electors), one_machine=one_machine)


# ---- reform


def test_the_best_head_that_can_be_served_is_the_parent() -> None:
    found = make_plan({"u1": status(A, seq=10), "u2": status(D, seq=12)}, ALL_LIVE, offers=(offer(B, seq=14),))
    assert found.parent[0].seq == 12 and found.parent[1] == f"{12:064d}"
    assert [each.elector.peer for each in found.roster] == [A, D, B]
    assert (found.gone, found.num_old, found.lineage) == ((C,), 3, 1)
    assert "bbbbbbbb has entries after that one" in found.text()


def test_reform_number_follows_the_highest_reported_one() -> None:
    found = make_plan({"u1": status(A, seq=10, lineage=2), "u2": status(D, seq=12)}, ALL_LIVE)
    assert (found.lineage, found.parent[0].lineage) == (3, 2)


def test_all_live_elects_no_learner_without_a_standby_and_keeps_the_longest_history() -> None:
    alone = make_plan({"u1": status(A, seq=10)}, ALL_LIVE, offers=(offer(B, seq=9), offer(C, seq=9)))
    assert [each.elector.peer for each in alone.roster] == [A]
    assert make_plan({"u1": status(A, seq=10), "u2": status(D, seq=12)}, ALL_LIVE).parent[0].seq == 12


def test_all_live_is_an_odd_number_on_different_machines() -> None:
    three = {"u1": status(A, seq=1), "u2": status(B, seq=1, host="a"), "u3": status(D, seq=1)}
    assert [each.elector.peer for each in make_plan(three, ALL_LIVE).roster] == [A]
    assert len(make_plan(three, ALL_LIVE, one_machine=True).roster) == 3


def test_electors_are_named_by_the_beginning_of_their_id() -> None:
    here = {"u1": status(A, seq=10), "u2": status(D, seq=12)}
    assert [each.elector.peer for each in make_plan(here, "dd").roster] == [D]
    assert make_plan(here, "aa").parent[0].seq == 10
    for name in ("", "c", "x"):
        with pytest.raises(ConfigError, match=r"matches 0 machines instead of one; choose from: aaaaaaaa, dddddddd"):
            make_plan(here, name)


def test_at_least_one_new_elector_must_be_reachable() -> None:
    with pytest.raises(ConfigError, match="name at least one reachable founder or standby"):
        make_plan({"u1": status(A, seq=10)}, "bb", offers=(offer(B, seq=10),))


# ---- amend


def changes(*settings: str) -> Changes:
    return parse_proposal(settings, RunStatus(rules=RULES).rules, MANIFEST, None).changes


def test_settings_become_changes() -> None:
    assert changes("quorum=1", "sync.grace=off", "outer.eta=0.5") == Changes(quorum=1, grace=False, eta=0.5)
    assert changes("minutes=90", "stop.commits=7") == Changes(minutes=90.0, commits=7)


def test_only_default_settings_follow_a_change_of_codec() -> None:
    def amended(settings: str, **current: object) -> Changes:
        rules = RULES | {name: {"value": value, "amended_at": None} for name, value in current.items()}
        return parse_proposal(settings.split(), RunStatus(rules=rules).rules, MANIFEST, None).changes

    assert amended("codec_up=sparse codec_down=sparse", eta=0.5, codec_up_choices="") == Changes(
        codec_up=SPARSE_UP, codec_down=SPARSE_DOWN, eta=SPARSE_ETA, codec_up_choices=fallbacks(SPARSE_UP)
    )
    assert amended("codec_up=sparse:8", eta=0.3) == Changes(codec_up=CodecSpec(name="sparse", density=1 / 8))
    assert amended("codec_up=sparse eta=0.5", eta=0.5).eta == 0.5
    assert amended("codec_up=int4", eta=SPARSE_ETA, codec_up="sparse:8") == Changes(codec_up=CodecSpec(), eta=0.5)


def test_a_codec_keeps_its_block_unless_another_is_named() -> None:
    assert changes("codec_up=int8") == Changes(codec_up=CodecSpec(name="int8", block=128))
    assert changes("codec_up_choices=bf16:32, int8") == Changes(
        codec_up_choices=(CodecSpec(name="bf16", block=32), CodecSpec(name="int8", block=128))
    )
    assert changes("codec.up_choices=") == Changes(codec_up_choices=())
    assert changes("codec.down=bf16:32") == Changes(codec_down=CodecSpec(name="bf16", block=32))


@pytest.mark.parametrize("setting", ["inner.weight_decay=1", "quorum", "=2", "lockstep=true", "sync.num_fragments=3"])
def test_other_settings_cannot_be_amended(setting: str) -> None:
    with pytest.raises(ConfigError, match=r"only commits, tokens, minutes, eta, mu, quorum, grace, .* can be amended"):
        changes(setting)


@pytest.mark.parametrize(
    ("setting", "reason"),
    [
        ("quorum=two", "--set quorum=two: a whole number is required"),
        ("quorum=1.5", "a whole number is required"),
        ("commits=1e6", "--set commits=1e6: a whole number is required"),
        ("eta=much", "--set eta=much: a number is required"),
        ("tokens=" + 5000 * "9", r"--set tokens=9{117}\.\.\.: a whole number, or a count"),
        ("minutes=\x1b[31m3", r"--set minutes=\?\[31m3: a number is required"),
        ("grace=maybe", "on or off is required"),
        ("codec_up=int8:x", "a codec, as sparse:16 or int8:64 is required"),
        ("codec_up=sparse:0", "choose N from 2 to 1024"),
        ("codec_down=sparse:nan", "choose N from 2 to 1024"),
        ("codec_up_choices=bf16,int8:x", "codecs, as bf16,int8:64 is required"),
    ],
)
def test_value_of_the_wrong_type_is_reported(setting: str, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        changes(setting)


@pytest.mark.parametrize(
    "setting",
    [
        "quorum=0",
        "eta=0",
        "mu=1",
        "codec_up=zip",
        "codec_up_choices=bf16,zip",
        "codec_up_choices=int8:48",
        "codec_up=int8:48",
        "grace_gamma=nan",
    ],
)
def test_a_value_that_no_manifest_may_have_is_refused(setting: str) -> None:
    with pytest.raises(ManifestError, match=r"^--set: "):
        changes(setting)


def test_value_too_large_for_the_wire_is_refused() -> None:
    """A manifest allows larger integers than a message."""
    assert changes(f"tokens={(1 << 53) - 1}") == Changes(tokens=(1 << 53) - 1)
    with pytest.raises(ConfigError, match=r"--set: tokens = 9007199254740992\b.* 0 to 9\.\d+e\+15"):
        changes(f"tokens={1 << 53}")


def test_repeated_or_missing_settings_are_refused() -> None:
    assert _parse_settings(["eta=0.5", "mu=0.5"]) == [("eta", "0.5"), ("mu", "0.5")]
    with pytest.raises(ConfigError, match="--set eta: given 2 times; set it only once"):
        _parse_settings(["eta=0.5", "mu=0.5", "outer.eta=0.6"])
    with pytest.raises(ConfigError, match="nothing to amend"):
        _parse_settings([])


def test_token_budget_cannot_be_removed_if_the_schedule_needs_it() -> None:
    own = replace(MANIFEST, inner=replace(MANIFEST.inner, schedule_by="own"), stop=replace(MANIFEST.stop, tokens=100))
    with pytest.raises(ManifestError, match="schedule_by"):
        parse_proposal(["tokens=0"], RunStatus(rules=RULES).rules, own, None)


# ---- finding the run


def test_owner_key_comes_from_the_folder_or_the_flag(tmp_path: Path) -> None:
    invite = Invite(run=MANIFEST.run_id(), bootstraps=("/ip4/127.0.0.1/tcp/1/p2p/Qm1",)).to_string()
    key = tmp_path / "key.pem"
    identity = Identity.load_or_create(key)
    (tmp_path / "invite.txt").write_text(invite + "\n")
    for run in (load_owned_run(str(tmp_path), None), load_owned_run(invite, key)):
        assert (run.identity.peer_id, run.run) == (identity.peer_id, MANIFEST.run_id())
    with pytest.raises(ConfigError, match="an invite alone has no key"):
        load_owned_run(invite, None)
    with pytest.raises(ConfigError, match="is not a file"):
        load_owned_run(invite, tmp_path / "none.pem")
    with pytest.raises(InviteError):
        load_owned_run(str(tmp_path / "nothing"), key)
    (tmp_path / "invite.txt").write_text(invite[:-9])
    with pytest.raises(RunDirError, match=r"invite\.txt is damaged: .*; give the invite itself, and --key"):
        load_owned_run(str(tmp_path), None)
    (tmp_path / "invite.txt").unlink()
    with pytest.raises(RunDirError, match=r"no invite\.txt in it"):
        load_owned_run(str(tmp_path), None)


@pytest.mark.parametrize(("disk", "gone"), [("disk a", ()), ("the one before", (A,))])
def test_elector_that_returns_with_a_new_disk_counts_as_lost(disk: str, gone: tuple[str, ...]) -> None:
    """Otherwise a run whose only elector lost its vote record could neither elect nor be reformed."""
    found = status(A, seq=9)
    found["election"] |= {"roster": [A], "enrolments": {A: disk}}
    plan = make_plan({"http://a:1": found}, ALL_LIVE)
    assert (plan.gone, plan.num_old, len(plan.roster)) == (gone, 1, 1)


def test_peer_with_a_status_and_an_offer_is_listed_once() -> None:
    found = _online_peers({"u1": report(status(A, seq=3))}, {A: OfferInfo(**offer(A, seq=9))})
    assert list(found) == [PeerId(A)] and found[PeerId(A)].url == "u1"


async def accept_claim(*unused: Any, **unused_too: Any) -> None:
    """Accept any claim to be the syncer. `test_claims.py` covers the real check."""


@pytest.mark.usefixtures("virtual_time")
def test_contacts_are_asked_besides_the_run_directorys_own_peer(
    closed_port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a folder, contacts are queried after a delay. With only an invite, they are queried first."""
    monkeypatch.setattr(owner, "DIRECTORY_S", 0.0)
    invite = Invite(run=samples.RUN, bootstraps=("/ip4/127.0.0.1/tcp/1/p2p/Qm1",))
    (tmp_path / "invite.txt").write_text(invite.to_string())
    (tmp_path / "ports.json").write_text(json.dumps({"http": closed_port, "dht": 0, "host": "127.0.0.1"}))
    Identity.load_or_create(tmp_path / "key.pem")

    @asynccontextmanager
    async def unreachable_directory(*unused: Any) -> AsyncIterator[None]:
        await asyncio.Event().wait()
        yield

    monkeypatch.setattr(locate, "visited_directory", unreachable_directory)
    monkeypatch.setattr(owner, "manifest_from_bytes", lambda canonical: MANIFEST)
    monkeypatch.setattr(owner, "_checked_status", lambda raw, url: RunStatus.parse(raw))
    monkeypatch.setattr(owner, "check_syncer", accept_claim)

    async def go() -> None:
        async with samples.served(BlobStore(tmp_path / "blobs")) as it:
            contact = address_from_url(it.url)
            for run in (
                load_owned_run(str(tmp_path), None, [contact]),
                load_owned_run(invite.to_string(), tmp_path / "key.pem", [contact]),
            ):
                async with open_finder(run) as finder:
                    assert (await wait_syncer(finder)).url.split("@")[1] == it.url.split("@")[1]

    asyncio.run(go())
    with pytest.raises(ConfigError, match="--contact"):
        load_owned_run(str(tmp_path), None, ["nonsense"])


def test_silent_peer_is_skipped_after_one_timeout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(owner, "ANSWER_S", 0.05)
    monkeypatch.setattr(owner, "DIRECTORY_S", 1e9)
    asked: list[str] = []

    async def fetch(session: Session, url: str, run: RunId) -> bytes:
        asked.append(url)
        return await asyncio.Event().wait() or b""

    monkeypatch.setattr(locate, "fetch_manifest", fetch)
    invite = Invite(run=samples.RUN, bootstraps=("/ip4/127.0.0.1/tcp/1/p2p/Qm1",))
    Identity.load_or_create(tmp_path / "key.pem")

    async def go() -> None:
        async with open_finder(load_owned_run(invite.to_string(), tmp_path / "key.pem")) as finder:
            assert await finder.answers() == [] and await finder.answers() == []
            assert "did not answer" in finder.why_not

    asyncio.run(go())
    assert len(asked) == 1


def test_implausibly_high_reform_number_is_ignored() -> None:
    liar = offer(D, seq=5) | {"held": [(1 << 53) - 1, 1, 1]}
    assert make_plan({"http://a:1": status(A, seq=9, lineage=3)}, A, offers=(liar,)).lineage == 4
    later = offer(D, seq=5) | {"held": [7, 1, 1]}
    assert make_plan({"http://a:1": status(A, seq=9, lineage=3)}, A, offers=(later,)).lineage == 8


def test_syncer_cannot_hand_over_to_itself() -> None:
    with pytest.raises(ConfigError, match="that is this peer itself"):
        _successor(A[:8], RunStatus.parse(serving()))
    with_standby = serving()
    with_standby["election"]["standbys"] = [elector_info(D, here=True)]
    assert _successor(D[:8], RunStatus.parse(with_standby)) == D, "a successor need not be an elector"
    assert _successor("north", RunStatus.parse(with_standby | {"names": {D: "north"}})) == D


# ---- validating statuses


def real_status() -> dict[str, Any]:
    """Return a real peer's status after a round trip through JSON."""
    standing = StandbyHarness(seated_chain())
    raw = build_status(
        standing.core.status(standing.now),
        Counters(),
        run="r",
        name="n",
        peer=A,
        heldout_at={},
        disk_bytes=0,
        lease_ms=None,
    ).to_json()
    offers = [offer(B, seq=5)]
    raw["election"] |= {"offers": offers}
    raw["amended"] = [{"number": 1, "seq": 3, "order": "as signed"}]
    read: dict[str, Any] = json.loads(json.dumps(raw))
    return read


def test_real_status_passes_validation() -> None:
    raw = real_status()
    assert json.dumps(_checked_status(raw, "http://b:1").to_json()) == json.dumps(raw)


@pytest.mark.parametrize("bad", ["x", -2, 1 << 60, 1.5, [], {}, [1], [{}], [{"peer": 1, "number": "x"}]], ids=repr)
@pytest.mark.parametrize(
    "where",
    [
        ("term",),
        ("branch",),
        ("rules",),
        ("rules", "eta"),
        ("amended", 0),
        ("amended", 0, "number"),
        ("election",),
        ("election", "offers", 0),
        ("election", "offers", 0, "held"),
        ("election", "seat"),
        ("election", "seat", "peer"),
        ("election", "best"),
        ("election", "held"),
        ("election", "syncer"),
        ("election", "roster", 0),
    ],
    ids=str,
)
def test_invalid_status_is_rejected(where: tuple[Any, ...], bad: Any) -> None:
    """Anyone with an invite can be in the directory, so a bad status must not abort the owner's command."""
    raw = inside = real_status()
    for each in where[:-1]:
        inside = inside[each]
    inside[where[-1]] = bad
    with pytest.raises(RemoteProtocolError, match=f"sent a status with an invalid {where[0]} field"):
        _checked_status(raw, "http://b:1")


# ---- safeguards


def elector_info(peer: str, *, here: bool) -> dict[str, Any]:
    return {"peer": peer, "enrolment": "e", "host": "h", "address": "", "here": here, "heard_ms": 0 if here else None}


def serving(**changed: Any) -> dict[str, Any]:
    """Return the status of a syncer with two outbound-only electors, of which one is online."""
    electors = [elector_info(A, here=True), elector_info(B, here=True), elector_info(C, here=False)]
    raw = status(A, seq=10, electors=electors, lease_ms=4000)
    return raw | {"role": "syncer", "peer": A} | changed


def test_only_a_syncer_with_a_lease_makes_a_claim() -> None:
    assert _syncer_claim(report(serving())) == "aaaaaaaa serves the run, and 2 of 3 electors answer it, a majority"
    lapsed = serving()
    lapsed["election"] |= {"lease_ms": -1}
    assert [_syncer_claim(report(raw)) for raw in (status(D, seq=1), lapsed, serving(role="follower"))] == ["", "", ""]


def test_electors_that_follow_the_syncer_are_not_listed_as_lost() -> None:
    found = make_plan({"u1": serving()}, ALL_LIVE)
    assert (found.gone, found.left_out) == ((C,), (B,))
    assert "removed as electors because they still follow the current syncer: bbbbbbbb" in found.text()
    assert "1 of 3 electors will be treated as permanently lost: cccccccc" in found.text()


@pytest.mark.slow
@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize(
    ("statuses", "refusal"),
    [
        ([serving()], "2 of 3 electors answer it, a majority"),
        ([status(B, seq=10), status(C, seq=10)], "2 of 3 electors are online, which is a majority"),
        (
            [status(B, seq=10, electors=[elector_info(A, here=True)])],
            "2 of 3 electors are online, which is a majority",
        ),
    ],
    ids=["syncer answers", "standbys answer", "a standby follows the silent syncer"],
)
def test_a_majority_prevents_a_reform_unless_forced(monkeypatch, statuses, refusal) -> None:
    finder = Mock(manifest=MANIFEST, scaled=float, claim_error=AsyncMock(return_value=None))
    finder.answers = AsyncMock(return_value=[report(raw, f"u{index}") for index, raw in enumerate(statuses)])
    monkeypatch.setattr(reforming, "open_finder", lambda run: nullcontext(finder))
    monkeypatch.setattr(reforming, "_verified_roster", AsyncMock(return_value=None))
    plans = []

    def reform(*, force: bool) -> str:
        return asyncio.run(reforming._reform(Mock(), [ALL_LIVE], dry_run=False, force=force, confirm=plans.append))

    with pytest.raises(ConfigError, match=refusal):
        reform(force=False)
    assert not plans
    assert reform(force=True) == "nothing is reformed" and len(plans) == 1


def test_quorum_above_the_connected_learners_gives_a_warning() -> None:
    here = RunStatus(learners=[{"connected": True}, {"connected": False}])
    assert _warnings(Changes(quorum=1), here) == [] == _warnings(Changes(eta=0.5), here)
    (warning,) = _warnings(Changes(quorum=2), here)
    assert warning.startswith("the quorum is 2, but 1 learner is connected: nothing is merged until more join")


def test_hand_over_reports_a_peer_that_is_not_running(closed_port: int, tmp_path: Path) -> None:
    Identity.load_or_create(tmp_path / "identity.key")
    (tmp_path / "manifest.json").write_bytes(replace(MANIFEST, founder=PeerId(A), nonce="0" * 32).canonical_bytes())
    (tmp_path / "ports.json").write_text(json.dumps({"http": closed_port, "dht": 0, "host": "127.0.0.1"}))
    with pytest.raises(RunDirError, match=r"is not running, so it has nothing to hand over: .*connection refused"):
        hand_over(tmp_path)


def test_hand_over_names_the_new_syncer(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = iter([serving(), {"role": "follower"}, {"role": "follower", "served_by": {"peer": D, "address": "d:1"}}])

    async def fetch(session: Session, url: str) -> dict[str, Any]:
        return next(answers)

    monkeypatch.setattr(handover, "fetch_status", fetch)
    monkeypatch.setattr(handover, "POLL_S", 0.0)
    unused: Any = None
    message = asyncio.run(handover._wait_handed_over(unused, "u", "handing over", 60.0, 30.0))
    assert message == "handed over: dddddddd serves at d:1"


@pytest.mark.parametrize("role", ["syncer", "follower"])
def test_an_amendment_opens_the_dht_only_if_it_misses_the_syncer(role, tmp_path, monkeypatch):
    class Done(Exception):
        pass

    async def slowly_find(finder):
        for _ in range(2):
            await finder.syncer()
            for _ in range(10):
                await asyncio.sleep(0)
        raise Done

    directory = Mock(side_effect=DirectoryError("none"))
    found = locate.LocatedPeer(url="", status=RunStatus(role=role))
    monkeypatch.setattr(locate, "visited_directory", directory)
    monkeypatch.setattr(owner, "DIRECTORY_S", 0)
    monkeypatch.setattr(owner.VerifyingFinder, "answers", AsyncMock(return_value=[found]))
    monkeypatch.setattr(owner.VerifyingFinder, "claim_error", AsyncMock(return_value=None))
    monkeypatch.setattr("geo_diloco.tools.admin.amend.wait_syncer", lambda finder, limit_s: slowly_find(finder))
    Identity.load_or_create(tmp_path / "key.pem")
    invite = Invite(run=samples.RUN, bootstraps=("/ip4/127.0.0.1/tcp/1/p2p/Qm1",))
    with pytest.raises(Done):
        send_amendment(load_owned_run(invite.to_string(), tmp_path / "key.pem"), None, wait=True, limit_s=None)
    assert directory.called == (role != "syncer")
