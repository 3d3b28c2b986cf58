"""Turn the files that the owner wants to leave out into the names under which every learner knows them."""

from __future__ import annotations

import os
from collections.abc import Sequence
from difflib import get_close_matches
from pathlib import Path

from geo_diloco.config.validation import named
from geo_diloco.data.origins import ChunkOrigins
from geo_diloco.errors import ConfigError
from geo_diloco.manifest import RunManifest
from geo_diloco.node.corpus_index import all_origins
from geo_diloco.node.folder.rundir import RunDir


class RunFiles:
    """The training files of a run, as listed in one of its folders. Raises ConfigError."""

    def __init__(self, manifest: RunManifest, folder: Path | None) -> None:
        if folder is None:
            raise ConfigError(
                "--set exclude: an invite does not list the run's files",
                remedy="give the folder of one of its peers, and --key",
            )
        self._sources = all_origins(manifest, RunDir(folder).assets) if manifest.data.leased_shares else []
        if not self._sources:
            raise ConfigError(
                "--set exclude: this run is in lockstep, or has no list of training files",
                remedy="where learners read their own data, remove the file there and restart them",
            )

    def resolve(self, text: str) -> list[str]:
        """Return the names of the files in a list with commas. Each may be a name, its last parts or a path."""
        return self._matches(text) if len(self._matches(text)) == 1 else [self._one(each) for each in text.split(",")]

    def _one(self, text: str) -> str:
        matches = self._matches(text.strip())
        if len(matches) == 1:
            return matches[0]
        if matches:
            problem = f"{len(matches)} files have this name"
            raise ConfigError(f"--set exclude={named(text)}: {problem}", remedy=f"give more of it, as in {matches[0]}")
        names = [each.name_of(file) for each in self._sources for file in each.files.train]
        example = next(iter(get_close_matches(text, names, 1)), names[0])
        raise ConfigError(
            f"--set exclude={named(text)}: the run trains on no such file", remedy=f"give a name such as {example}"
        )

    def _matches(self, text: str) -> list[str]:
        path = os.path.abspath(os.path.expanduser(text))
        by_ending = []
        for source in self._sources:
            for file in source.files.train:
                name = source.name_of(file)
                if name == text or os.path.abspath(os.path.join(source.files.root, file.path)) == path:
                    return [name]
                if name.endswith(f"/{text}"):
                    by_ending.append(name)
        return by_ending

    def check(self, names: Sequence[str]) -> list[str]:
        """Refuse to leave out a whole source, and return warnings about other data that goes with these files."""
        warnings = []
        for source in self._sources:
            own, lost = _shares_left_out(source, frozenset(names))
            if lost == 1:
                raise ConfigError(
                    f"--set exclude: this would leave nothing of {named(source.files.name)}",
                    remedy="give a source of a mixture a weight of 0, or go on with `geo-diloco init --from`",
                )
            if lost > own:
                warnings.append(
                    f"this run can leave out only whole chunks, which also hold other files: {lost:.1%} of "
                    f"{named(source.files.name)} is left out, and the excluded files are {own:.1%} of it"
                )
        return warnings


def _shares_left_out(source: ChunkOrigins, names: frozenset[str]) -> tuple[float, float]:
    """Return the fraction of a source that these files are, and the fraction that is left out for them."""
    files = source.files.train
    total = max(1, sum(each.weight for each in files))
    own = sum(each.weight for each in files if source.name_of(each) in names) / total
    if source.is_exact or not own:
        return own, own
    chunks = range(source.index.num_chunks)
    return own, sum(source.records_of(number, names) is None for number in chunks) / len(chunks)
