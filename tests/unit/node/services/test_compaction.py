"""When a chain is compacted, and what a chain base keeps in a large run."""

import asyncio
from contextlib import closing
from types import SimpleNamespace

import pytest

from geo_diloco.errors import LocalProtocolError
from geo_diloco.node.services import compaction
from geo_diloco.protocol.chain.base import base_of, ledger_from
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.messages import FragmentHead
from geo_diloco.runtime.storage.chain import ChainCopy
from geo_diloco.runtime.storage.store import ChainStore
from geo_diloco.runtime.wire import signed as wire
from geo_diloco.runtime.wire.signed import open_base, open_entry, seal_base
from tests.support.runtime.samples import RUN, chain_of
from tests.support.runtime.signed_chain import FOUNDER, handed_over


def test_a_short_chain_is_compacted_once_its_log_is_large(tmp_path, monkeypatch):
    entries, path = chain_of(FOUNDER, 20), tmp_path / "chain.jsonl"

    def is_due(chain, cut):
        oldest = SimpleNamespace(seq=cut, head_digest=entries[cut].digest)
        core = SimpleNamespace(chain=SimpleNamespace(oldest_needed=oldest), ledger=SimpleNamespace(seq=19))
        return compaction.Compactor(SimpleNamespace(chain=chain), SimpleNamespace(core=core)).is_due()

    async def scenario(chain):
        for signed in entries:
            await chain.append(signed, open_entry(signed))
        monkeypatch.setattr(compaction, "COMPACT_FROM_BYTES", path.stat().st_size + 1)
        assert not is_due(chain, 10)
        monkeypatch.setattr(compaction, "COMPACT_FROM_BYTES", path.stat().st_size)
        assert is_due(chain, 10)
        assert not is_due(chain, 3), "less than a fifth could be deleted"
        await chain.drop_before(10)
        monkeypatch.setattr(compaction, "COMPACT_FROM_BYTES", 0)
        assert not is_due(chain, 10) and is_due(chain, 15)

    with closing(ChainCopy(ChainStore(path), run=RUN)) as chain:
        asyncio.run(scenario(chain))


def crowded_ledger(learners, fragments=1):
    """Return a ledger in which every learner took part in each of the last nine commits of every fragment."""
    ledger = Ledger()
    for signed in handed_over().entries:
        ledger.apply(open_entry(signed), signed.digest)
    peers, digests = [f"{i:064x}" for i in range(learners)], [f"{version:064x}" for version in range(10)]
    head = FragmentHead(version=9, base=digests[9], state_digest=digests[0], momentum_digest=digests[0])
    ledger.heads, ledger.tokens, ledger.num_elements = [head] * fragments, [0] * fragments, (1,) * fragments
    ledger.bases = [{digest: version for version, digest in enumerate(digests)} for _ in range(fragments)]
    for p in range(fragments):
        for version in range(9):
            ledger.consumed[p, digests[version]] = dict.fromkeys(peers, 100_000 + version)
        ledger.merged_until |= {(peer, p): 100_008 for peer in peers}
    return ledger


def test_a_base_that_is_too_large_keeps_only_the_last_merged_work(monkeypatch):
    ledger = crowded_ledger(50)
    stored = compaction.export_base(ledger, 8, FOUNDER)
    whole, signed = stored.base, stored.signed
    assert whole == base_of(ledger, staleness_max=8) and len(whole.consumed) == 8 * 50

    monkeypatch.setitem(wire._BYTES_MAX, "base", len(signed.body) - 1)
    with pytest.raises(LocalProtocolError):
        seal_base(whole, FOUNDER)
    stored = compaction.export_base(ledger, 8, FOUNDER)
    reduced, signed = stored.base, stored.signed
    assert open_base(signed, RUN) == reduced
    loaded, last = ledger_from(reduced, gain_max=0.0, only=None), (0, f"{8:064x}")
    assert loaded.merged_until == ledger.merged_until and loaded.consumed == {last: ledger.consumed[last]}
