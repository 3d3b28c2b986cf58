"""Every route of a real server, with every kind of credential."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import aiohttp
import pytest

from geo_diloco.errors import InviteError, RefusedError, RemoteProtocolError, TransferError
from geo_diloco.manifest import RunId, RunManifest
from geo_diloco.protocol.access import AccessRole, Rights
from geo_diloco.runtime.net import access, signing
from geo_diloco.runtime.net.access import DENIALS, AccessControl, AccessDenied
from geo_diloco.runtime.net.client import fetch_status
from geo_diloco.runtime.net.signing import sign_requests, signed_session
from geo_diloco.runtime.server import auth
from geo_diloco.runtime.server.routes import ROUTES, RouteRule
from geo_diloco.runtime.transfer.context import BandwidthLimits
from geo_diloco.runtime.transfer.throttle import Shaper
from geo_diloco.runtime.wire.authorization import SCHEME, Principal
from geo_diloco.runtime.wire.credentials import grant_token, issue_grant, token_key
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.urls import url_from_host
from tests.support.runtime.guarded_server import JSON_BODIES, OWNER, PRIVATE, Site

OLD_PRIVATE = replace(PRIVATE, tls=False, token_key="")
OPEN = replace(PRIVATE, admission="open")
SERVERS_ONLY = ("/v1/relays", "/v1/places", "/v1/people")
each_route = pytest.mark.parametrize("route", ROUTES, ids=lambda route: f"{route.method} {route.path}")


@pytest.fixture(autouse=True)
def short_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(access, "RECHECK_S", 0.01)
    monkeypatch.setattr(signing, "SECOND_OPINION_S", 0.0)


def test_the_table_matches_the_router_and_unlisted_routes_are_denied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = Site(tmp_path, OPEN)

    async def scenario() -> None:
        live = [(each.method, each.resource.canonical) for each in site.server._runner.app.router.routes()]
        assert sorted(live) == sorted((route.method, route.path) for route in ROUTES)
        monkeypatch.setattr(auth, "_ROUTES", {})
        assert await site.ask(ROUTES[0]) == "403"

    site.serve(scenario)


@each_route
@pytest.mark.parametrize("manifest", [PRIVATE, OLD_PRIVATE], ids=["new", "old"])
def test_private_route(tmp_path: Path, route: RouteRule, manifest: RunManifest) -> None:
    site, other_run = Site(tmp_path, manifest), RunId("f" * 40)
    learner, viewer, by_peer, by_invite = (site.guest(role) for role in ("learner", "viewer", "standby", "standby"))
    promoted = replace(viewer.credential, grant=replace(viewer.credential.grant, role="standby"))
    site.publish(revoked_peers=(by_peer.identity.peer_id,), revoked_invites=(by_invite.credential.key,))
    is_contribution = route.method == "PUT" or (route.path in JSON_BODIES and route.method == "POST")
    has_secrets = route.path in SERVERS_ONLY
    cases = {
        "owner": (Principal(site.run, OWNER), "ok"),
        "token": (site.holder(), "ok"),
        "learner": (learner, "not-standby" if has_secrets else "ok"),
        "viewer": (viewer, "not-standby" if has_secrets else "not-learner" if is_contribution else "ok"),
        "identity only": (site.holder(""), "missing"),
        "expired": (site.guest("standby", expires=1000), "expired"),
        "revoked peer": (by_peer, "revoked"),
        "revoked invite": (by_invite, "revoked"),
        "foreign token": (site.holder("other"), "invalid"),
        "foreign owner": (site.guest("standby", owner=Identity.generate()), "invalid"),
        "foreign grant": (site.guest("standby", run=other_run), "invalid"),
        "foreign run": (replace(learner, run=other_run), "403"),
        "foreign holder": (replace(learner, identity=Identity.generate()), "invalid"),
        "edited role": (replace(viewer, credential=promoted), "invalid"),
    }

    async def scenario() -> None:
        assert await site.ask(route) == "401"
        assert await site.ask(route, plain=True) == ("tls-required" if manifest.tls else "401")
        assert await site.ask(route, f"{SCHEME} nonsense") == "400"
        for name, (who, expected) in cases.items():
            header = await site.sign(route, who)
            assert await site.ask(route, header) == expected, name
            assert expected != "ok" or await site.ask(route, header) == "401", f"{name}, replayed"
        assert await site.ask(route, await site.sign(route, learner, server=OWNER.peer_id)) == "403"
        assert await site.ask(route, await site.sign(route, learner, target="/v1/other")) == "403"
        site.publish(token_key=token_key("new"), generation=1)
        for who, expected in ((learner, "rotated"), (site.holder(), "rotated"), (site.holder("new"), "ok")):
            assert await site.ask(route, await site.sign(route, who)) == expected

    site.serve(scenario)


@each_route
def test_open_route(tmp_path: Path, route: RouteRule) -> None:
    site = Site(tmp_path, OPEN)

    async def scenario() -> None:
        assert await site.ask(route) == ("401" if route.path in SERVERS_ONLY else "ok")
        assert await site.ask(route, plain=True) == ("ok" if route.is_public else "tls-required")
        expired = await site.sign(route, site.guest("learner", expires=1))
        assert await site.ask(route, expired) == ("ok" if route.is_public else "expired")

    site.serve(scenario)


def test_a_request_can_be_signed_for_the_announced_reverse_proxy(tmp_path: Path) -> None:
    site = Site(tmp_path)

    async def scenario() -> None:
        site.server.auth.address = "https://run.example"
        for server, expected in (("https://run.example", "ok"), ("https://other.example", "403")):
            assert await site.ask(ROUTES[0], await site.sign(ROUTES[0], site.holder(), server=server)) == expected

    site.serve(scenario)


def test_a_peer_stops_on_a_new_revocation_but_asks_again_after_a_restart(tmp_path: Path) -> None:
    site = Site(tmp_path)
    site.publish(revoked_peers=(site.peer,))
    with pytest.raises(RefusedError, match="revoked"):
        asyncio.run(site.access.watch_own("standby"))
    AccessControl(site.manifest, site.access.policy, site.access.own).check_own("standby")


def test_a_session_needs_one_ticket_per_server_process(tmp_path: Path) -> None:
    site = Site(tmp_path)

    async def scenario() -> None:
        sign_requests(site.session, site.holder())
        for _ in range(2):
            site.server.auth._replays = replays = auth.ReplayFilter()
            await fetch_status(site.session, site.url)
            await asyncio.gather(*(fetch_status(site.session, site.url) for _ in range(8)))
            assert replays._issued == 1

    site.serve(scenario)


def test_replay_state_is_bounded_and_eviction_allows_no_replay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auth, "WINDOWS_MAX", 2)
    replays, peer = auth.ReplayFilter(), OWNER.peer_id
    ticket = replays.issue()
    assert [n for n in (5, 3, 3, 6, 5, 10**14, 4) if replays.accept(peer, ticket, n)] == [5, 3, 6, 10**14]
    assert all(replays.accept(peer, replays.issue(), 0) for _ in range(3))
    assert len(replays._windows) == 2 and not replays.accept(peer, ticket, 5)


ENDINGS: dict[str, Callable[[Site, Principal], None]] = {
    "expired": lambda site, who: setattr(site, "now", 2000),
    "revoked": lambda site, who: site.publish(revoked_invites=(who.credential.key,)),
    "rotated": lambda site, who: site.publish(token_key=token_key("new"), generation=1),
}


@pytest.mark.parametrize("reason", ENDINGS)
def test_losing_rights_ends_open_connections_and_transfers(tmp_path: Path, reason: str) -> None:
    site = Site(tmp_path)
    who, blob = site.guest("learner", name="Zoë", expires=2000), site.store.put(bytes(1 << 20))

    async def scenario() -> None:
        sign_requests(site.session, who)
        download = await site.session.get(f"{site.url}/v1/blobs/{blob.digest}/0")
        async with site.link(site.access_of(who)) as link:
            await site.port.wait_until(lambda: bool(site.port.links))
            rights = site.port.links[0].rights
            assert (download.status, rights.role, rights.name, link.rights.role) == (200, "learner", "Zoë", "standby")
            ENDINGS[reason](site, who)
            assert await link.receive() is None
            assert link.is_refused and link.close_reason == str(AccessDenied(reason))
        with pytest.raises(aiohttp.ClientError):
            await download.read()
        with pytest.raises(RefusedError, match=DENIALS[reason]):
            async with site.link(site.access_of(who)):
                pass

    site.serve(scenario, bandwidth=BandwidthLimits(up=Shaper(2000)))


@pytest.mark.parametrize("role", ["viewer", "learner"])
def test_nothing_is_sent_to_a_server_that_may_not_serve(tmp_path: Path, role: AccessRole) -> None:
    site = Site(tmp_path, role=role)
    client = site.access_of(site.holder())

    async def scenario() -> None:
        with pytest.raises(RemoteProtocolError, match="may not serve"):
            async with site.link(client):
                pass
        sign_requests(site.session, client.own).may_upload_to = client.is_standby
        with pytest.raises(TransferError, match="standby credential"):
            await site.session.put(f"{site.url}/v1/blobs/{site.blob.digest}/0", data=b"weights")

    site.serve(scenario)


def test_the_dialer_shares_its_policy_and_leaves_a_revoked_server(tmp_path: Path) -> None:
    site = Site(tmp_path)
    client, late = site.access_of(site.guest("viewer")), site.access_of(site.guest("viewer"))
    site.publish(client)

    async def scenario() -> None:
        async with site.link(client) as link:
            await site.port.wait_until(lambda: bool(site.port.links))
            async with site.link(late):
                assert late.policy.current.serial == 1 and client.is_standby(site.peer)
            site.publish(client, revoked_peers=(site.peer,))
            await link.wait_closing()
            assert "may no longer serve" in link.close_reason and not client.is_standby(site.peer)

    site.serve(scenario)


def test_a_connection_speaks_only_for_the_peer_that_opened_it(tmp_path: Path) -> None:
    site = Site(tmp_path)

    async def scenario() -> None:
        async with site.link(site.access_of(site.guest("viewer")), speaker=OWNER) as link:
            assert await link.receive() is None and link.is_refused and not site.port.heard

    site.serve(scenario)


def test_only_a_trusted_refusal_is_final(tmp_path: Path) -> None:
    site = Site(tmp_path)

    async def retry(trusted: str) -> None:
        async with signed_session(site.holder("wrong"), [trusted]) as session:
            for _ in range(3):
                with pytest.raises(TransferError, match="token is wrong"):
                    await fetch_status(session, site.url)

    async def scenario() -> None:
        await retry(url_from_host("127.0.0.1", 1))
        with pytest.raises(RefusedError, match="token is wrong"):
            await retry(site.url)

    site.serve(scenario)


def test_roles_across_a_rotation(tmp_path: Path) -> None:
    site = Site(tmp_path, OPEN)

    def role(who: Principal) -> str:
        return site.access.check(who.identity.peer_id, who.credential).role

    kept = site.holder()
    early = Principal.of_invite(replace(site.invite, token="new", grant=grant_token(OWNER, site.run, "new", 1)))
    assert [role(each) for each in (site.holder(""), kept, early)] == ["learner", "standby", "standby"]
    site.publish(token_key=token_key("new"), generation=1, kept=(Rights(peer=kept.identity.peer_id, role="standby"),))
    assert role(kept) == role(early) == "standby"
    site.publish(revoked_peers=(kept.identity.peer_id,))
    with pytest.raises(AccessDenied, match="revoked"):
        role(kept)
    assert all(len(str(AccessDenied(reason))) <= 120 for reason in DENIALS)


def test_a_role_invite_never_holds_the_token() -> None:
    secret, grant = issue_grant(OWNER, PRIVATE.run_id(), role="learner")
    invite = Invite(run=PRIVATE.run_id(), bootstraps=(), contacts=("127.0.0.1:1",), secret=secret, grant=grant)
    assert Invite.parse(invite.to_string()) == invite and secret not in repr(invite)
    with pytest.raises(InviteError, match="no token"):
        replace(invite, token="token")
