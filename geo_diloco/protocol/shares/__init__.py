"""Leases on finite shares of the corpus, for runs with `data.leased_shares`."""
