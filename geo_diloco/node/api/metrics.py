"""Start the `/metrics` endpoint of a peer of any role."""

from __future__ import annotations

from collections.abc import Callable

from geo_diloco.common.observability import EventLog
from geo_diloco.config import is_loopback
from geo_diloco.config.listen import split_listen
from geo_diloco.node.api.thread import NodeThread
from geo_diloco.node.roles.listening import ListeningLauncher
from geo_diloco.node.roles.outbound import OutboundLauncher


def serve_metrics(
    thread: NodeThread,
    address: str,
    run: str,
    launcher: Callable[[], ListeningLauncher | OutboundLauncher | None],
    log: EventLog,
) -> str | None:
    """Serve metrics until the thread stops, and return their URL. Does nothing if `address` is empty.

    `launcher` returns None while the peer is joining, so a peer that cannot find its run can still be scraped.
    """
    if not address:
        return None
    from geo_diloco.monitoring.exporter import MetricsServer  # slow to import

    server = MetricsServer(lambda: {"run": run} if (current := launcher()) is None else current.status())
    url = thread.wait(server.start(address))
    thread.spawn(server.serve())
    if is_loopback(split_listen(address)[0]):
        log.note("metrics", f"serving {url}")
    else:
        log.note("metrics", f"serving {url} without authentication; restrict it with a firewall", level="warning")
    return url
