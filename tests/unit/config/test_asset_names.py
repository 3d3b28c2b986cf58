"""Asset names that some system cannot store."""

from dataclasses import replace

import pytest

from geo_diloco.config import manifests
from geo_diloco.config.manifests import manifest_from_bytes, manifest_from_toml, manifest_template
from geo_diloco.errors import ManifestError
from geo_diloco.manifest import Asset


def stored(*names):
    assets = tuple(Asset(name=name, digest="0" * 64, size=1) for name in names)
    manifest = manifest_from_toml(manifest_template())
    return replace(manifest, founder="0" * 64, nonce="0" * 32, assets=assets).canonical_bytes()


@pytest.mark.parametrize(
    ("names", "reason"),
    [
        (["model/nul"], "device"),
        (["model/COM1.tar.gz"], "device"),
        (["aux/a"], "device"),
        (["model/a."], "dot"),
        (["model/a./b"], "dot"),
        (["model/a", "model/A"], "case"),
        (["model/a/b", "model/A/c"], "case"),
    ],
)
def test_only_an_existing_run_on_linux_may_have_such_names(monkeypatch, names, reason):
    monkeypatch.setattr(manifests, "_STORES_ANY_NAME", True)
    manifest_from_bytes(stored(*names))
    with pytest.raises(ManifestError, match=reason):
        manifest_from_bytes(stored(*names), is_new=True)
    monkeypatch.setattr(manifests, "_STORES_ANY_NAME", False)
    with pytest.raises(ManifestError, match=reason):
        manifest_from_bytes(stored(*names))


@pytest.mark.parametrize("name", ["model/a\\b", "model/a:b", "model/a ", "model/CONFIG~1"])
def test_special_characters_are_refused_everywhere(name):
    with pytest.raises(ManifestError, match="plain file names"):
        manifest_from_bytes(stored(name))


def test_similar_names_are_allowed():
    manifest_from_bytes(stored("model/config.json", "model/null", "model/com10", "data/Config.json"), is_new=True)
