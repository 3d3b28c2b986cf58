"""Real peers talk through a relay, or past it when they are neighbours."""

import pytest

from geo_diloco.protocol.messages import Goodbye
from geo_diloco.runtime.net.control import connect_control
from geo_diloco.runtime.storage.store import PIECE_BYTES, BlobStore, blob_ref
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.transfer.fetch import Source, fetch_blob
from geo_diloco.runtime.transfer.upload import upload_blob
from tests.support.runtime.relays import run_with_relay
from tests.support.runtime.samples import RUN, bytes_of, hello
from tests.support.runtime.servers import ME, sealed

pytestmark = pytest.mark.usefixtures("virtual_time")

BLOB = bytes_of(3 * PIECE_BYTES + 5000)
REF = blob_ref(BLOB)


def test_a_blob_goes_up_and_down_through_the_relay(tmp_path):
    async def scenario(site):
        it = await site.peer(tmp_path / "server")
        it.port.announce(REF)
        transfers = TransferContext(await site.session())
        sender = BlobStore(tmp_path / "sender")
        sender.put(BLOB)
        await upload_blob(transfers, site.url_of(it.identity), REF, sender)
        receiver = BlobStore(tmp_path / "receiver")
        await fetch_blob(transfers, [Source(site.url_of(it.identity))], REF, receiver)
        assert receiver.get(REF) == BLOB
        assert site.relay.bandwidth.num_bytes > 2 * len(BLOB)

    run_with_relay(scenario)


def test_a_control_link_works_both_ways_and_is_listed_as_relayed(tmp_path):
    async def scenario(site):
        it = await site.peer(tmp_path)
        url = site.url_of(it.identity)
        async with connect_control(await site.session(), url, ME, RUN, expected_peer=it.identity.peer_id) as link:
            link.send(sealed(link, hello()))
            await it.port.wait_until(lambda: bool(it.port.links))
            (theirs,) = it.port.links
            theirs.send(sealed(theirs, Goodbye(reason="bye"), identity=it.identity))
            assert (await anext(link)).message == Goodbye(reason="bye")
            assert list(it.server.relay_status().peers) == [ME.peer_id]

    run_with_relay(scenario)
