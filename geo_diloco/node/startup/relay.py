"""Try the relays before a slow start, so that a wrong address is reported at once."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from geo_diloco.config import PeerConfig
from geo_diloco.node.addresses.settings import relays_of
from geo_diloco.runtime.server.relayed import is_final, setting_error, try_relay


async def check_relay(
    config: PeerConfig, *, must_answer: bool = False, warn: Callable[[str], None] = lambda text: None
) -> None:
    """Raise ConfigError if all relays refuse this machine. They may be down for now.

    With `must_answer`, none may refuse it, one must accept it, and `warn` gets the failures of the others.
    """
    relays = relays_of(config)
    outcomes = await asyncio.gather(*map(try_relay, relays))
    failures = {relay: failure for relay, failure in zip(relays, outcomes, strict=True) if failure is not None}
    refusing = [relay for relay, failure in failures.items() if is_final(failure)]
    if refusing and (must_answer or len(refusing) == len(relays)):
        raise setting_error(refusing[0], failures[refusing[0]])
    for relay, failure in failures.items() if must_answer else ():
        if len(failures) == len(relays):
            raise setting_error(relay, failure)
        warn(f"--relay at {relay.endpoint}: {failure}")
