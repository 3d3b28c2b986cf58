"""List every HTTP route with the rights that it requires. `auth.py` refuses any request that has no row here."""

from __future__ import annotations

from dataclasses import dataclass

from geo_diloco.protocol.access import AccessRole


@dataclass(frozen=True, slots=True)
class RouteRule:
    method: str
    path: str
    role: AccessRole
    """The lowest role that may use the route."""
    is_public: bool = False
    """Whether an open run serves the route to anyone, even without TLS."""


CONTROL = RouteRule("GET", "/v1/control", "viewer")
ROUTES = (
    RouteRule("GET", "/v1/run", "viewer", is_public=True),
    RouteRule("GET", "/v1/layout", "viewer", is_public=True),
    RouteRule("GET", "/v1/chain", "viewer", is_public=True),
    RouteRule("GET", "/v1/proof", "viewer", is_public=True),
    RouteRule("GET", "/v1/base", "viewer", is_public=True),
    RouteRule("GET", "/v1/snapshot", "viewer", is_public=True),
    RouteRule("GET", "/v1/status", "viewer", is_public=True),
    RouteRule("GET", "/v1/contacts", "viewer", is_public=True),
    RouteRule("GET", "/v1/description", "viewer", is_public=True),
    RouteRule("POST", "/v1/description", "learner"),
    RouteRule("POST", "/v1/samples", "learner"),
    RouteRule("POST", "/v1/place", "viewer"),
    RouteRule("POST", "/v1/places", "standby"),
    RouteRule("POST", "/v1/relays", "standby"),
    RouteRule("GET", "/v1/credit", "viewer", is_public=True),
    RouteRule("POST", "/v1/credit", "learner"),
    RouteRule("POST", "/v1/people", "standby"),
    RouteRule("HEAD", "/v1/blobs/{digest}", "viewer", is_public=True),
    RouteRule("GET", "/v1/blobs/{digest}", "viewer", is_public=True),
    RouteRule("GET", "/v1/blobs/{digest}/{pieces}", "viewer", is_public=True),
    RouteRule("GET", "/v1/keys/{digest}", "viewer", is_public=True),
    RouteRule("GET", "/v1/published/{digest}", "viewer", is_public=True),
    RouteRule("PUT", "/v1/blobs/{digest}/index", "learner"),
    RouteRule("PUT", "/v1/blobs/{digest}/{pieces}", "learner"),
    RouteRule("GET", "/v1/order", "viewer"),
    RouteRule("POST", "/v1/order", "viewer"),  # the order has its own signature
    CONTROL,
)
