"""When a resumed founder's start returns."""

import asyncio
from types import SimpleNamespace

from geo_diloco.node.roles.listening import ListeningNode


def test_the_only_elector_has_started_once_it_follows_the_standby_that_it_elected():
    waits = []

    async def elect_a_standby(condition):
        waits.append(condition())
        founder._followed = "standby"
        assert condition()

    founder = SimpleNamespace(
        core=SimpleNamespace(serves=False, election=SimpleNamespace(roster=[SimpleNamespace(peer="founder")])),
        ctx=SimpleNamespace(loaded=object(), identity=SimpleNamespace(peer_id="founder")),
        driver=SimpleNamespace(wait_until=elect_a_standby),
        failure=None,
        _followed=None,
        _why_finished=lambda: None,
    )
    asyncio.run(ListeningNode._wait_open(founder))
    assert waits == [False]
