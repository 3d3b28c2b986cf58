"""Recognises training, validation and test splits by file and folder names."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Literal

Split = Literal["train", "validation", "test", "excerpt"]

_WORDS: dict[Split, str] = {
    "train": "train|training",
    "validation": "validation|validate|valid|val|dev|eval|evaluation|heldout|holdout",
    "test": "test|testing|devtest",
}
_SPLIT_OF = {
    word + end: split for split, words in _WORDS.items() for word in words.split("|") for end in ("", "set", "data")
}
_ANY = re.compile("|".join(_WORDS.values()) + "|held|hold", re.IGNORECASE)
_FILLER = re.compile("data|dataset|set|split|part|partial|shard|chunk|of|raw|tokens|text|document|corpus|v")
_EXCERPT = re.compile(r"((?:.*/)?(?:train|val))_x*small(?:/.*)?")
"""llm-foundry writes the first rows of a split once more, into a folder such as `val_xsmall`."""


def _words(name: str) -> list[str]:
    name = re.sub(r"\d+-of-\d+-[0-9a-f]+", "", name)
    name = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower()
    name = re.sub(r"(h[eo]ld)[-_ ]out", r"\1out", name)
    return [word for word in re.findall(r"[^\W\d_]+", name) if not _FILLER.fullmatch(word)]


def _parse(name: str) -> tuple[Split | None, tuple[str, ...]]:
    """Return the split that a name mentions last, such as "test", and the name's words with "*" in that position."""
    words = _words(name) if _ANY.search(name) else []
    for index in reversed(range(len(words))):
        if words[index] in _SPLIT_OF:
            return _SPLIT_OF[words[index]], (*words[:index], "*", *words[index + 1 :])
    return None, ()


def split_named(name: str) -> Split | None:
    """Return the split if the name consists only of a split word, as "val", "test_set" or "train-00001-of-00004"."""
    split, shape = _parse(name)
    return split if shape == ("*",) else None


class Splits:
    """Classifies paths, given without suffixes, in the context of all paths of a corpus, before `READING_REVISION` 2.

    A split word among other words may be ordinary language, as in "the-turing-test". It counts if the corpus has the
    same name without it or with "train" in its place, or a plain "train" beside it. In the name of a table or token
    file it also counts as the last word, or if any name of the corpus says "train".
    """

    def __init__(self, stems: Iterable[str]) -> None:
        self._shapes: set[tuple[str, ...]] = set()
        self._parents: set[tuple[str, ...]] = set()
        self._stems = set(stems)
        for stem in filter(_ANY.search, self._stems):
            parts = stem.split("/")
            for depth, (split, shape) in enumerate(map(_parse, parts)):
                if split == "train":
                    self._shapes.add(shape)
                    if shape == ("*",):
                        self._parents.add(tuple(parts[:depth]))

    def _has_base(self, stem: str) -> bool:
        found = re.fullmatch(r"(.+)[._-]([A-Za-z]+)", stem)
        return found is not None and found[2].lower() in _SPLIT_OF and found[1] in self._stems

    def of(self, stem: str, *, prose: bool) -> Split:
        parts = stem.split("/")
        found: Split = "train"
        in_train = False
        for depth, (split, shape) in enumerate(map(_parse, parts)):
            if split is None or split == "train":
                in_train = in_train or shape == ("*",)
                continue
            is_table = not prose and not in_train and depth == len(parts) - 1
            paired = shape in self._shapes or tuple(parts[:depth]) in self._parents
            paired = paired or (shape[-1] == "*" and self._has_base(stem))
            if shape == ("*",) or paired or (is_table and (shape[-1] == "*" or self._shapes)):
                found = split
        return found


class StrictSplits(Splits):
    """Lets a name mark a split only beside a training split.

    That is the same name with "train" or without the split's word, or a plain "train" in the same folder. Only prose
    is called just "eval" by chance. Beside a table or token file of such a name, all others are the training split.
    """

    def __init__(self, stems: Iterable[str]) -> None:
        super().__init__(stems)
        split_up = (tuple(each.split("/")) for each in self._stems if _ANY.search(each))
        self._paths = {parts[:length] for parts in split_up for length in range(1, len(parts) + 1)}
        parsed = [(path[:-1], *_parse(path[-1])) for path in self._paths]
        training = {(folder, shape) for folder, split, shape in parsed if split == "train"}
        self._pairs = training & {(folder, shape) for folder, split, shape in parsed if split != "train"}
        self._divided = {folder for folder, _ in self._pairs}

    def of(self, stem: str, *, prose: bool) -> Split:
        if (excerpt := _EXCERPT.fullmatch(stem)) and tuple(excerpt[1].split("/")) in self._paths:
            return "excerpt"
        if not prose and self._shapes:
            return super().of(stem, prose=False)
        parts = tuple(stem.split("/"))
        found: Split = "train"
        for depth, (split, shape) in enumerate(map(_parse, parts)):
            if split is None or split == "train":
                continue
            folder = parts[:depth]
            is_paired = (folder, shape) in self._pairs or (shape[-1] == "*" and self._has_base(stem))
            is_plain = shape == ("*",) and (folder in self._divided or not prose)
            if is_paired or is_plain or folder in self._parents:
                found = split
        return found
