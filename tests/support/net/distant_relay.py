"""The command line with a relay that takes no two peers for neighbours, so that peers on loopback depend on it."""

from geo_diloco.__main__ import main
from geo_diloco.runtime.bootstrap.relay import server

if __name__ == "__main__":
    server._is_same_site = lambda one, other: False
    main()
