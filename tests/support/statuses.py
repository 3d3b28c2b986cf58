"""Read the status of a server that a test has started, in an open or a private run."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from urllib.error import HTTPError

from geo_diloco.errors import GeoDilocoError
from geo_diloco.node.addresses.settings import read_ports
from geo_diloco.node.folder.credentials import folder_principal
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.runtime.net.client import fetch_status
from geo_diloco.runtime.net.signing import signed_session
from tests.support.urls import open_url


def status_at(address, root):
    """Return the status of the server whose folder is `root`, or {} if it does not answer."""
    try:
        with open_url(f"http://{address}/v1/status") as answer:
            return json.load(answer)
    except HTTPError:
        with ThreadPoolExecutor(1) as pool:  # the caller may be in an event loop
            return pool.submit(asyncio.run, _as_its_peer(RunDir(root))).result()
    except OSError:
        return {}


async def _as_its_peer(folder):
    try:
        principal = folder_principal(folder, read_manifest(folder).run_id())
        async with asyncio.timeout(60), signed_session(principal) as session:
            return await fetch_status(session, read_ports(folder).url)
    except (OSError, GeoDilocoError):
        return {}
