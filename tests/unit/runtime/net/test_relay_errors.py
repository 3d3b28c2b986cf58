"""Advice on a relay that does not answer names the side that may be at fault."""

import errno
import socket

import pytest

from geo_diloco.runtime.net.relay import RelayDownError, translate_relay_errors


@pytest.mark.parametrize(
    ("failure", "may_be_own_link"),
    [
        (TimeoutError(), True),
        (OSError(errno.ENETUNREACH, "Network is unreachable"), True),
        (socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution"), True),
        (ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused"), False),
        (EOFError("the connection was closed"), False),
    ],
)
def test_silence_may_be_this_machines_own_connection(failure, may_be_own_link):
    with pytest.raises(RelayDownError) as caught, translate_relay_errors():
        raise failure
    assert ("this machine's connection" in caught.value.remedy) == may_be_own_link
