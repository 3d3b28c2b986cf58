"""Requests to the servers that a test has started."""

from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener


def open_url(url, data=None, timeout=60):
    """Open a URL without a proxy. A refusal is closed before it is raised, or its collection would warn."""
    try:
        return build_opener(ProxyHandler({})).open(url, data, timeout)
    except HTTPError as error:
        error.close()
        raise
