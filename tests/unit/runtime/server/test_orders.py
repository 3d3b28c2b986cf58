"""An admin order is accepted only with the right key, for the right run, and once."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from geo_diloco.errors import RefusedError, RemoteProtocolError, TransferError
from geo_diloco.manifest import RunId
from geo_diloco.runtime.net.client import TransferRefused, post_order
from geo_diloco.runtime.net.limits import NONCE_LIFETIME_S, NonceRegistry
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.signed import Order, Signed, open_order, seal_envelope, seal_order
from tests.support.runtime.samples import RUN, RememberingPort, Served, envelope, hello
from tests.support.runtime.servers import with_server

pytestmark = pytest.mark.usefixtures("virtual_time")

ORDER = Order(run=RUN, nonce="n", wish="hand_over", to=None)


def test_an_order_signed_with_the_peers_key_is_carried_out(tmp_path: Path) -> None:
    async def talk(it: Served) -> None:
        answer = await post_order(
            it.session, it.url, lambda nonce: seal_order(replace(ORDER, nonce=nonce), it.identity)
        )
        assert answer == "done"
        assert [(order.wish, order.to) for order in it.port.orders] == [("hand_over", None)]

    with_server(tmp_path, talk)


def test_forged_malformed_and_replayed_orders_are_refused(tmp_path: Path) -> None:
    stranger = Identity.generate()

    async def talk(it: Served) -> None:
        given: list[str] = []

        def twice(nonce: str) -> str:
            given.append(seal_order(replace(ORDER, nonce=nonce), it.identity))
            return given[0]

        for order in (
            lambda nonce: seal_order(replace(ORDER, nonce=nonce), stranger),
            lambda nonce: seal_order(replace(ORDER, nonce="of another occasion"), it.identity),
            lambda nonce: seal_order(replace(ORDER, nonce=""), it.identity),
            lambda nonce: seal_order(replace(ORDER, nonce=nonce, run=RunId("9" * 40)), it.identity),
            lambda nonce: seal_envelope(envelope(it.identity.peer_id, it.identity.peer_id, hello()), it.identity),
            lambda nonce: "nonsense",
            lambda nonce: "x" * 20_000,
        ):
            with pytest.raises(TransferRefused):
                await post_order(it.session, it.url, order)
        assert it.port.orders == []
        await post_order(it.session, it.url, twice)
        with pytest.raises(TransferRefused):
            await post_order(it.session, it.url, twice)
        assert len(it.port.orders) == 1

    with_server(tmp_path, talk)


def test_a_flood_of_nonce_requests_does_not_invalidate_an_earlier_nonce(tmp_path: Path) -> None:
    async def talk(it: Served) -> None:
        async def others_ask() -> None:
            for _ in range(100):
                with pytest.raises(TransferRefused):
                    await post_order(it.session, it.url, lambda nonce: "nonsense")

        nonces: list[str] = []
        with pytest.raises(TransferRefused):  # its owner was about to give one
            await post_order(it.session, it.url, lambda nonce: nonces.append(nonce) or "")  # type: ignore[func-returns-value]
        await others_ask()
        await post_order(it.session, it.url, lambda _: seal_order(replace(ORDER, nonce=nonces[0]), it.identity))
        assert len(it.port.orders) == 1

    with_server(tmp_path, talk)


def test_a_nonce_is_valid_once_and_expires() -> None:
    nonces, others = NonceRegistry(), NonceRegistry()
    nonce = nonces.new(5.0)
    assert not others.take(nonce, 5.0), "of another process start"
    assert nonces.take(nonce, 5.0 + NONCE_LIFETIME_S)
    assert not nonces.take(nonce, 5.0 + NONCE_LIFETIME_S)
    assert not nonces.take(nonces.new(5.0), 5.1 + NONCE_LIFETIME_S)
    for forged in ("", nonce[:-1], nonce[:32], "f" * 96, "\u00e9" + nonce[1:], nonce[::-1]):
        assert not nonces.take(forged, 5.0)


def test_only_the_run_owners_key_can_order_an_amendment(tmp_path: Path) -> None:
    owner = Identity.generate()

    async def talk(it: Served) -> None:
        it.port.runs_owner = owner.peer_id
        wish = replace(ORDER, wish="amend", signed="as signed")
        for key, order in ((it.identity, wish), (Identity.generate(), ORDER)):
            with pytest.raises(TransferRefused, match="signed by another key"):
                await post_order(it.session, it.url, lambda n, o=order, k=key: seal_order(replace(o, nonce=n), k))
        assert it.port.orders == []
        await post_order(it.session, it.url, lambda nonce: seal_order(replace(wish, nonce=nonce), owner))
        assert [(order.wish, order.signed) for order in it.port.orders] == [("amend", "as signed")]
        await post_order(it.session, it.url, lambda nonce: seal_order(replace(ORDER, nonce=nonce), owner))
        assert it.port.orders[-1].wish == "hand_over", "the owner asks for it before revoking the syncer"

    with_server(tmp_path, talk)


@pytest.mark.parametrize(
    ("raised", "seen"), [(RefusedError("no"), TransferRefused), (TransferError("elsewhere"), TransferError)]
)
def test_an_order_that_can_not_be_followed_is_answered_with_the_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, raised: Exception, seen: type[Exception]
) -> None:
    def refuse(self: RememberingPort, order: Order) -> str:
        raise raised

    monkeypatch.setattr(RememberingPort, "order", refuse)

    async def talk(it: Served) -> None:
        with pytest.raises(seen, match=str(raised)) as caught:
            await post_order(it.session, it.url, lambda n: seal_order(replace(ORDER, nonce=n), it.identity))
        assert type(caught.value) is seen and caught.value.remedy
        assert "/v1/" not in str(caught.value) and f" {caught.value.status} " not in str(caught.value)

    with_server(tmp_path, talk)


def test_an_order_that_was_changed_is_refused() -> None:
    me = Identity.generate()
    assert open_order(seal_order(ORDER, me)) == (ORDER, me.peer_id)
    signed = Signed.from_line(seal_order(ORDER, me))
    with pytest.raises(RemoteProtocolError, match="signature"):
        open_order(replace(signed, body=signed.body.replace("null", f'"{me.peer_id}"')).to_line())
