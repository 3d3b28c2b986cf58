"""The runs that a group can serve: those that need no code, and no file of a member's outside its `--data-dir`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from geo_diloco.errors import ConfigError, ConsentError
from geo_diloco.manifest import RunManifest
from geo_diloco.protocol.access import first_policy, is_run_open
from geo_diloco.runtime.storage.policy import PolicyStore
from geo_diloco.system import command_line


def check_suits_group(manifest: RunManifest) -> None:
    """Refuse what members would, before a run is founded. The founder then serves the tokenizer by itself."""
    try:
        check_is_built_in(replace(manifest, data=replace(manifest.data, tokenizer="bytes")), has_data_dir=True)
    except (ConfigError, ConsentError) as error:
        raise ConfigError(f"--group: {error.problem}", remedy="start it without --group") from error


def check_is_public(manifest: RunManifest, group: str, folder: Path | None) -> None:
    """Refuse a run that strangers may not see, or in which they could serve. `folder` is its founder's, if any."""
    policy = first_policy(manifest) if folder is None else PolicyStore(manifest, folder).current
    if not is_run_open(manifest, policy):
        remedy = "write it again with `init --public --force`" if folder is None else "serve it to a private group"
        raise ConfigError(f"this run is private, and anybody can join {group} and read its runs", remedy=remedy)
    if folder is not None and not policy.token_key:
        remedy = f"first run `{command_line(['geo-diloco', 'access', str(folder), '--roles'])}`"
        raise ConfigError("this run has no roles, so any volunteer could become its syncer", remedy=remedy)


def check_is_built_in(manifest: RunManifest, *, has_data_dir: bool = False) -> None:
    if manifest.script is not None or manifest.model.factory is not None or manifest.data.own == "script":
        raise ConfigError("this run needs a script, and a member runs no code but geo-diloco's")
    if manifest.data.own is not None and not has_data_dir:
        raise ConfigError(
            "this run trains on each learner's own files, and a member lends only those in its --data-dir",
            remedy="join again with --data-dir FOLDER",
        )
    if needs_copy(manifest) and not has_data_dir:
        raise ConsentError(
            "this run does not serve its corpus, so a member needs a copy",
            remedy="copy it from the owner, and join again with --data-dir FOLDER",
        )
    for key in _keys_with_local_paths(manifest):
        raise ConsentError(f"this run does not serve what its {key} names, and a member opens no path of a run")


def needs_copy(manifest: RunManifest) -> bool:
    from geo_diloco.data.sources import is_remote

    return not all(part.serve or part.source == "stdlib" or is_remote(part.source) for part in manifest.data.parts())


def _keys_with_local_paths(manifest: RunManifest) -> Iterator[str]:
    """Yield the keys that would have a learner look for files on its own machine.

    Only the founder reads `model.pretrained`, `model.lora.adapter`, `data.chat.template` and `data.test_source`.
    """
    data = manifest.data
    serves_tokenizer = any(asset.name.startswith("tokenizer/") for asset in manifest.assets)
    if data.tokenizer != "bytes" and not serves_tokenizer:
        yield "data.tokenizer"
    if _names_backbone(manifest.model.config):
        yield "model.config"


def _names_backbone(config: object) -> bool:
    """transformers reads the config of a vision model's `backbone` from the hub, or from a folder of that name."""
    if not isinstance(config, Mapping):
        return False
    return isinstance(config.get("backbone"), str) or any(map(_names_backbone, config.values()))
