"""A relay whose records can't be read or published over HTTP while a file in its working folder says so."""

from pathlib import Path

from tests.journeys import command

NO_READING = "no-reading-over-http"
NO_PUBLISHING = "no-publishing-over-http"
NO_HIVEMIND = "relay-without-hivemind"


def _switched(handler, file):
    from geo_diloco.runtime.server.responses import Refusal

    async def handle(server, request):
        if Path(file).exists():  # noqa: ASYNC240
            raise Refusal(404, "switched-off", "the test has switched this route off")
        return await handler(server, request)

    return handle


if __name__ == "__main__":
    if Path(NO_HIVEMIND).exists():
        command.hide_hivemind()
    from geo_diloco.runtime.bootstrap.server import BootstrapServer

    BootstrapServer._records = _switched(BootstrapServer._records, NO_READING)
    BootstrapServer._store = _switched(BootstrapServer._store, NO_PUBLISHING)
    command.main()
