"""Run every fuzz target briefly without atheris, and replay inputs that once broke a parser."""

from __future__ import annotations

from random import Random

import pytest

from tests.fuzz.mutations import mutate_bytes, mutate_json
from tests.fuzz.targets import TARGETS


@pytest.mark.parametrize("name", TARGETS)
def test_a_parser_accepts_its_seeds_and_raises_only_its_own_error(name: str) -> None:
    target, random = TARGETS[name], Random(0)
    for seed in target.seeds:
        target.parse(seed)
    seeds = random.choices(target.seeds, k=100)
    inputs = [mutate_bytes(seed, random) for seed in seeds]
    inputs += [mutate_json(seed, random) or mutate_bytes(seed, random) for seed in seeds]
    assert sum(map(target.accepts, inputs)) < len(inputs)


def npy(header: bytes) -> bytes:
    return b"\x93NUMPY\x01\x00" + len(header).to_bytes(2, "little") + header + bytes(64)


def changed(name: str, old: bytes, new: bytes) -> tuple[str, bytes]:
    return name, next(seed for seed in TARGETS[name].seeds if old in seed).replace(old, new)


FINDINGS = {
    "unclosed npy header": ("shard", npy(b"{'descr': \n")),
    "unclosed string in an npy header": ("shard", npy(b"{'descr': '''\n")),
    "forbidden config key with a dot": changed("manifest", b'"config":{', b'"config":{"_a.b":0,'),
    "shape whose product is huge": changed("layout", b"[2]", str([10**400] * 50).encode()),
}


@pytest.mark.parametrize(("name", "data"), FINDINGS.values(), ids=FINDINGS)
def test_a_past_finding_is_refused(name: str, data: bytes) -> None:
    assert not TARGETS[name].accepts(data)
