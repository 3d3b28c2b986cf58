"""A real `NodeContext` in a test's folder."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig
from geo_diloco.manifest import RunManifest
from geo_diloco.node.context import NodeContext
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.resources.estimates import Role
from geo_diloco.node.startup.repair import open_chain
from geo_diloco.numerics.fragments import Layout
from geo_diloco.runtime.wire.identity import Identity


def node_context(kind: Role, root: Path, manifest: RunManifest, layout: Layout, **settings: Any) -> NodeContext:
    folder = RunDir(root)
    chain = open_chain(folder, manifest.run_id(), EventLog())
    return NodeContext(
        kind, folder, manifest, layout, PeerConfig(**settings), Identity.generate(), "", EventLog(), chain
    )
