"""Apply the clients' budgets to HTTP requests."""

from __future__ import annotations

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from geo_diloco.runtime.net.budgets import ClientBudgets, OverBudget, Requester
from geo_diloco.runtime.net.limits import address_of, network_of
from geo_diloco.runtime.server.auth import rights_of
from geo_diloco.runtime.server.responses import METER, Refusal


def throttling() -> Middleware:
    """Return the middleware that answers 429. It must run after authentication."""
    budgets = ClientBudgets()

    @web.middleware
    async def middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
        network, rights = network_of(address_of(request.transport)), rights_of(request)
        requester = Requester(network) if rights is None else Requester(network, rights.peer, rights.role)
        try:
            with budgets.admit(requester, "blob" if "digest" in request.match_info else "metadata") as meter:
                request[METER] = meter
                return await handler(request)
        except OverBudget as exc:
            raise Refusal(429, "over-limit", str(exc), retry_after_s=exc.retry_after_s) from exc

    return middleware
