"""A folder that a later release has written is refused, and not repaired as if it were damaged."""

import json

import pytest

import geo_diloco
from geo_diloco.node import export
from geo_diloco.runtime.storage.chain import LaterFormatError, _checksum
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.signed import Signed, _signed_bytes
from tests.support.stored_runs import copy_run

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("fixture-ports")]


def with_unknown_field(line, identity):
    signed = Signed.from_line(line)
    body = json.dumps(json.loads(signed.body) | {"later": 1})
    signature = identity.sign(_signed_bytes(signed.purpose, body.encode()))
    return Signed(body, identity.peer_id, signature, signed.purpose).to_line()


def stored_work(folder):
    paths = (*folder.glob("chain*"), *folder.glob("blobs/**/*"), *folder.glob("state/**/*"))
    return {path: path.read_bytes() for path in paths if path.is_file()}


@pytest.mark.parametrize("damage", [[], ["not a signed line"]], ids=["intact", "also damaged"])
def test_a_founder_refuses_a_later_entry_and_keeps_its_work(tmp_path, damage):
    folder = copy_run("release015", tmp_path) / "founder"
    *earlier, last = (folder / "chain.jsonl").read_text().splitlines()
    later = with_unknown_field(last, Identity.load_or_create(folder / "key.pem"))
    (folder / "chain.jsonl").write_text("\n".join([*earlier, *damage, later, ""]))
    before = stored_work(folder)
    with pytest.raises(LaterFormatError, match="a later release"):
        geo_diloco.found(folder, port=0).close()
    assert stored_work(folder) == before
    if not damage:
        with pytest.raises(LaterFormatError):
            export(folder, tmp_path / "model")


def test_a_founder_refuses_a_later_base_and_keeps_its_work(tmp_path):
    folder = copy_run("revision3/recovered", tmp_path) / "founder"
    base, *proof, _ = (folder / "chain-base.jsonl").read_text().splitlines()
    lines = "\n".join([with_unknown_field(base, Identity.load_or_create(folder / "key.pem")), *proof]).encode()
    (folder / "chain-base.jsonl").write_bytes(lines + b"\n" + _checksum(lines) + b"\n")
    before = stored_work(folder)
    with pytest.raises(LaterFormatError, match=r"chain-base\.jsonl"):
        geo_diloco.found(folder, port=0).close()
    assert stored_work(folder) == before
