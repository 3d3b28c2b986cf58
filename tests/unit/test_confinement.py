"""No name that a run supplies leads out of a lent folder."""

import ntpath
import os
from pathlib import Path
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from geo_diloco.common import confinement
from geo_diloco.common.confinement import LentFolder, parts_below
from geo_diloco.errors import ConsentError

LINKS = {
    "inner": "sub",
    "out": "../private",
    "up": "..",
    "chain": "out",
    "loop": "loop",
    "sub/leak.txt": "../../private/a.txt",
    "sub/back": "../../lent",
    "twin": "../lent-too",
}
PARTS = ["sub", "a.txt", "private", "lent", "leak.txt", "back", "inner", "out", "up", "chain", "loop", "twin"]
ODD_PARTS = ["", ".", "..", "...", ".. ", "~", "C:", "C:a.txt", "a.txt:stream", "nul", "COM1 .txt", "*", "\0", "\ud800"]


def names(parts):
    steps = st.tuples(st.sampled_from(parts), st.sampled_from(["/", "/", "/", "\\"]))
    return st.lists(steps, min_size=1, max_size=4).map(lambda chosen: "".join(map("".join, chosen))[:-1])


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    root = tmp_path_factory.mktemp("home")
    for folder in ("lent", "lent/sub", "lent/~", "private", "lent-too"):
        (root / folder).mkdir()
        (root / folder / "a.txt").write_text(folder.partition("/")[0])
    for name, target in LINKS.items():
        (root / "lent" / name).symlink_to(target)
    (root / "shortcut").symlink_to("lent")
    return root


@settings(max_examples=200)
@given(
    name=names(PARTS) | names([*PARTS, *ODD_PARTS]), given_as=st.sampled_from(["lent", "shortcut", "private/../lent"])
)
def test_a_name_gives_a_lent_file_or_nothing(home, name, given_as):
    lent = LentFolder(home / given_as)
    for each in (name, f"{name}/a.txt", f"{home}/{name}"):
        try:
            path = lent.join(each)
        except ConsentError:
            assert LentFolder(lent.path, follows_links=True).join(each)  # the remedy works
            continue
        if path is not None and os.path.isfile(path):
            assert Path(path).read_text() == "lent"


@settings(max_examples=100)
@given(name=names(["sub", "a.txt", *ODD_PARTS]))
def test_a_name_stays_below_its_folder_on_windows(name):
    with patch.object(confinement, "_IS_WINDOWS", True):
        parts = parts_below(name)
    assert (parts is not None) == ({*name.replace("\\", "/").split("/")} <= {"sub", "a.txt", "~", "*"})
    if parts is not None:
        assert ntpath.normpath(ntpath.join("D:\\lent", name)) == "\\".join(["D:\\lent", *parts])


@pytest.mark.parametrize("name", ["a.txt", "sub/a.txt", "inner/a.txt", "sub/back/a.txt", "~/a.txt"])
@pytest.mark.parametrize("given_as", [".", "../shortcut"])
def test_links_that_stay_inside_are_followed(home, monkeypatch, name, given_as):
    monkeypatch.chdir(home / "lent")
    assert Path(os.path.expanduser(LentFolder(Path(given_as)).join(name))).read_text() == "lent"


@pytest.mark.parametrize(
    "name", ["out/a.txt", "chain/a.txt", "sub/leak.txt", "twin/a.txt", "up/lent/a.txt", "out/none"]
)
def test_a_link_out_is_followed_only_on_request(home, name):
    with pytest.raises(ConsentError, match="--follow-links"):
        LentFolder(home / "lent").join(name)
    assert LentFolder(home / "lent", follows_links=True).join(name) == str(home / "lent" / name)


def test_following_links_lets_no_name_climb_out(home):
    assert LentFolder(home / "lent", follows_links=True).join("../private/a.txt") is None
