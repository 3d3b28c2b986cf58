"""Which files of a folder are training data."""

from __future__ import annotations

import gzip
import os
from pathlib import Path

import numpy as np
import pytest

from geo_diloco.data.sources import DataFile, Location, discover, is_training_file
from geo_diloco.errors import DataError
from geo_diloco.manifest import DataSpec
from tests.support.corpora import DOCUMENTS, contents, find, jsonl, write


def content_for(name: str) -> bytes:
    if name.endswith(".bin"):
        return np.arange(9000, dtype="<u2").tobytes()
    return b"x = 1\n" if name.endswith(".py") else gzip.compress(jsonl()) if name.endswith(".gz") else jsonl()


@pytest.mark.parametrize(
    ("train", "heldout", "left_out"),
    [
        ("train.jsonl", "dev.jsonl", "test.jsonl README.md LICENSE.txt dataset_infos.json .a.txt load.py a.png"),
        ("en/c4-train.00000-of-01024.json.gz", "en/c4-validation.00000-of-00008.json.gz", ""),
        ("data/train_sft-00000-of-00001-ab12.jsonl", "", "data/test_gen-00000-of-00001-cd34.jsonl"),
        ("Train/a.txt Train/blood_test.jsonl", "val_set/a.txt", "TEST/a.txt"),
        ("wiki.train.raw", "wiki.valid.raw", "wiki.test.raw"),
        ("StoriesTrain.txt", "StoriesValid.txt", "test1.txt"),
        ("books.txt", "books_val.txt", "books-test.txt"),
        ("books.train", "books.dev", "books.test"),
        ("latest.txt contest.jsonl the-turing-test.txt input-validation.md dev-notes/a.md night-train.txt", "", ""),
        ("test_x.py tests/test_y.py train.py eval.py test/a.py prepare.py", "", ""),
        ("train.bin", "val.bin", "input.txt prepare.py meta.pkl readme.md"),
        ("input.txt", "", "prepare.py"),
        ("a.jsonl", "", "a.jsonl.gz"),
        ("eval.txt testing.txt usr_01.txt usr_02.txt dev/a.md test/a.md more/train.txt", "", ""),
        ("train/a.txt train/eval.txt", "", ""),
        ("blood_test.jsonl pulse.jsonl", "", ""),
        ("chats-1.jsonl chats-2.jsonl", "validation.jsonl", "test.jsonl"),
        ("train/a.jsonl", "val/a.jsonl", "train_small/a.jsonl val_small/a.jsonl val_xsmall/a.jsonl"),
        ("train_small/a.jsonl", "val_small/a.jsonl", ""),
    ],
)
def test_selection(tmp_path: Path, train: str, heldout: str, left_out: str) -> None:
    corpus = find(write(tmp_path, {name: content_for(name) for name in f"{train} {heldout} {left_out}".split()}))
    assert [file.name for file in corpus.train] == sorted(train.split())
    assert [file.name for file in corpus.heldout] == heldout.split()
    assert all(name in " ".join(corpus.notes) for name in left_out.split())


def test_single_names() -> None:
    names = ["latest.txt", "test_x.py", "test.jsonl", "val/a.txt", "c4-validation.0.jsonl", "README.md"]
    assert list(filter(is_training_file, names)) == names[:2]


def test_a_test_split_is_trained_on_only_as_the_one_named_file(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"no training data \(test.jsonl: left out: test split"):
        find(write(tmp_path, {"test.jsonl": jsonl()}))
    assert (find(tmp_path / "test.jsonl").notes, contents(find(tmp_path / "test.jsonl"))) == ([], DOCUMENTS)


def test_an_existing_run_keeps_its_splits(tmp_path):
    write(tmp_path, dict.fromkeys(("a.txt", "eval.txt", "testing.txt"), b"words"))
    corpus = discover(Location(str(tmp_path)), DataSpec(), revision=1)
    assert [[file.name for file in files] for files in (corpus.train, corpus.heldout)] == [["a.txt"], ["eval.txt"]]


def test_glob_also_applies_to_a_substitute_folder(tmp_path: Path) -> None:
    folder = write(tmp_path / "copy [1]", {"web-1.jsonl": jsonl(), "other.jsonl": jsonl(), "old/web-1.jsonl": jsonl()})
    assert contents(discover(Location(str(folder)), DataSpec(source="/elsewhere/web*.jsonl"))) == DOCUMENTS
    assert len(find(tmp_path / "**/web-?.jsonl").train) == 2


def test_side_table_without_text_is_noted(tmp_path: Path) -> None:
    corpus = find(write(tmp_path, {"a.jsonl": jsonl(), "labels.csv": b"file,label\na,good\n"}))
    assert contents(corpus) == DOCUMENTS
    assert corpus.notes[0].startswith("labels.csv: left out")


def test_pipes_and_link_loops(tmp_path: Path) -> None:
    os.mkfifo(write(tmp_path, {"data/a.jsonl": jsonl()}) / "pipe.txt")
    for name, target in {"again": "data", "self.txt": "self.txt", "up": ".."}.items():
        (tmp_path / name).symlink_to(target)
    assert [file.name for file in find(tmp_path).train] == ["data/a.jsonl"]
    with pytest.raises(DataError, match="not a regular file"):
        find(tmp_path / "pipe.txt")


def test_missing_and_changed_files(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="absent: No such file"):
        find(tmp_path / "absent")
    corpus = find(write(tmp_path, {"a.txt": b"one"}))
    write(tmp_path, {"a.txt": b"three"})
    with pytest.raises(DataError, match="has changed"):
        contents(corpus)


@pytest.mark.parametrize(
    "change", [{"name": "../a"}, {"name": "/a"}, {"encoding": "zlib"}, {"dtype": "O"}, {"granule": 0}, {"format": "os"}]
)
def test_untrusted_description_is_checked(change: dict[str, object]) -> None:
    with pytest.raises(ValueError, match="1 validation error"):
        DataFile.model_validate({"name": "a", "size": 1, "extent": 1, "weight": 1} | change)
