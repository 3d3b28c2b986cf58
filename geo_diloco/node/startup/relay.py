"""Try the relay before a slow start, so that a wrong address is reported at once."""

from __future__ import annotations

from geo_diloco.config import PeerConfig
from geo_diloco.node.addresses.settings import relay_of
from geo_diloco.runtime.server.relayed import is_final, setting_error, try_relay


async def check_relay(config: PeerConfig, *, must_answer: bool = False) -> None:
    """Raise ConfigError if the relay refuses this machine. Without `must_answer`, a relay may be down for now."""
    if (relay := relay_of(config)) is None:
        return
    failure = await try_relay(relay)
    if failure is not None and (must_answer or is_final(failure)):
        raise setting_error(relay, failure)
