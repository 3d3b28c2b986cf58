"""`export` by invite builds a model that does not fit in memory in scratch files."""

from __future__ import annotations

import importlib
from dataclasses import replace

import pytest

from geo_diloco.errors import ResourceError
from geo_diloco.manifest import ModelSpec
from geo_diloco.models.builder import run_layout
from geo_diloco.node.resources import preflight, weights
from geo_diloco.tools.admin import download
from tests.support.model_folders import LLAMA, checked_export
from tests.support.owner import until
from tests.support.threaded_peers import ThreadedServer, tiny_manifest

exporting = importlib.import_module("geo_diloco.tools.admin.export")


@pytest.mark.slow
def test_export_by_invite_needs_memory_for_a_fragment_and_not_for_the_model(tmp_path, monkeypatch, capsys):
    manifest = tiny_manifest()
    manifest = replace(
        manifest,
        model=ModelSpec(config=LLAMA | {"vocab_size": 256, "num_hidden_layers": 24}),
        sync=replace(manifest.sync, interval_steps=8, num_fragments=8),
    )
    model_bytes = 4 * sum(run_layout(manifest).num_elements)

    def export(memory, *, ram_disk=False):
        with monkeypatch.context() as patch:
            patch.setenv("XDG_STATE_HOME", str(tmp_path / "stranger"))
            patch.setattr(weights, "LARGE_TENSOR", 1)
            for module in (download, exporting, preflight):
                patch.setattr(module, "available_memory", lambda: memory)
            for module in (download, exporting):
                patch.setattr(module, "is_on_ram_disk", lambda _: ram_disk)
            return exporting.export(founder.handle.info.invite, tmp_path / "model")

    with ThreadedServer(tmp_path / "founder", manifest) as founder:
        until(lambda: founder.error or founder.handle)
        with pytest.raises(ResourceError, match=r"this export needs .* of memory"):
            export(model_bytes // 10)
        with pytest.raises(ResourceError, match=r"this export needs .* of memory"):
            export(model_bytes * 9 // 10, ram_disk=True)
        exported = export(model_bytes * 9 // 10)
    assert "kept in temporary files" in capsys.readouterr().err
    assert checked_export(exported, tmp_path / "founder") == (0, False)
