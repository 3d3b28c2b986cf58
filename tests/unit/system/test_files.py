"""Files behave alike on every system."""

import errno
import os
import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest

from geo_diloco import system
from geo_diloco.common.rotation import RotatingFile, closed_segments
from geo_diloco.node.folder.registry import known_folders, register_folder
from geo_diloco.runtime.storage.disk import atomic_write, read_at, write_at
from geo_diloco.runtime.storage.scratch import ScratchFile
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.system import files
from tests.support.systems import is_private, unix_only, windows_only
from tests.support.waiting import wait_until

AWKWARD = b"a\nb\r\n\x1a"
"""Text mode on Windows changes the line ends, and takes the last byte for the end of the file."""


def test_bytes_are_written_unchanged_at_any_offset(tmp_path):
    path = tmp_path / "blob é"
    write_at(path, 10, AWKWARD)
    write_at(path, 0, AWKWARD)
    system.sync_file(path)
    system.sync_folder(tmp_path)
    assert path.read_bytes() == AWKWARD + bytes(4) + AWKWARD
    with system.open_file(path) as file:
        assert system.pread(file.fileno(), 99, 10) == read_at(path, 10, 99) == AWKWARD


def test_a_missing_or_existing_file_raises_the_usual_error(tmp_path):
    with pytest.raises(FileNotFoundError) as caught:
        system.open_file(tmp_path / "file")
    assert caught.value.filename == str(tmp_path / "file")
    (tmp_path / "file").touch()
    with pytest.raises(FileExistsError):
        system.open_descriptor(tmp_path / "file", os.O_WRONLY | os.O_CREAT | os.O_EXCL)


def test_a_lock_admits_readers_and_ends_with_its_process(tmp_path):
    path = tmp_path / "lock"
    path.write_bytes(b"text")
    code = "import sys; from geo_diloco import system; f = open(sys.argv[1]); system.lock(f.fileno()); input('held\\n')"
    holder = subprocess.Popen([sys.executable, "-c", code, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    with holder, system.open_file(path) as file:
        assert holder.stdout.readline().strip() == b"held"
        with pytest.raises(BlockingIOError):
            system.lock(file.fileno())
        assert file.read() == b"text"
        holder.kill()
        system.lock(file.fileno(), waits=True)
        with system.open_file(path) as second, pytest.raises(BlockingIOError):
            system.lock(second.fileno())


def test_an_open_blob_can_be_deleted_and_stored_again(tmp_path):
    store = BlobStore(tmp_path)
    ref = store.put(AWKWARD)
    with store.open(ref) as file:
        store.delete(ref)
        assert not store.has(ref)
        store.put(AWKWARD)
        assert file.read() == store.get(ref) == AWKWARD
    assert os.listdir(tmp_path) == [ref.digest]


def test_a_file_is_replaced_although_another_program_reads_it_for_a_moment(tmp_path):
    path = tmp_path / "summary.json"
    path.write_bytes(b"old")
    closing = threading.Timer(0.1, path.open("rb").close)
    closing.start()
    atomic_write(path, b"new")
    closing.join()
    assert path.read_bytes() == b"new"


@windows_only
def test_a_file_that_stays_open_keeps_its_content(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "BUSY_S", 0.1)
    path = tmp_path / "summary.json"
    path.write_bytes(b"old")
    with path.open("rb"), pytest.raises(PermissionError):
        atomic_write(path, b"new")
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [b"old"]


def test_a_log_rotates_while_it_is_read(tmp_path):
    path = tmp_path / "log.jsonl"
    log = RotatingFile(path, segment_bytes=1, segments_kept=2)
    with system.open_file(path) as reader:
        for number in range(5):
            log.write(b"%d\n" % number)
            assert log.rotate_if_full()
        assert reader.read() == b"0\n"
    log.close()
    assert [each.read_bytes() for each in closed_segments(path).values()] == [b"0\n", b"4\n"]


def test_secrets_are_private(tmp_path):
    Identity.load_or_create(tmp_path / "key").tls_context()
    atomic_write(tmp_path / "token", b"secret", mode=0o600)
    assert is_private(tmp_path / "key")
    assert is_private(tmp_path / "token")


@windows_only
def test_a_copied_key_is_made_private(tmp_path):
    original = Identity.load_or_create(tmp_path / "key")
    (tmp_path / "copy").write_bytes((tmp_path / "key").read_bytes())
    assert not is_private(tmp_path / "copy")
    assert Identity.load_or_create(tmp_path / "copy").peer_id == original.peer_id
    assert is_private(tmp_path / "copy")


def test_a_scratch_file_lasts_as_long_as_its_mapping(tmp_path):
    file = ScratchFile(tmp_path, 10)
    file.write(AWKWARD)
    with file.map() as pages:
        del file
        assert pages[:] == AWKWARD + bytes(4)
    assert not os.listdir(tmp_path)


def test_a_folder_outside_the_state_folder_is_remembered(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    folder = tmp_path / "Zoë's run"
    folder.mkdir()
    (folder / "manifest.json").touch()
    register_folder(folder)
    register_folder(folder)
    assert known_folders() == [folder.resolve()]


@unix_only
def test_macos_flushes_the_drive_where_it_can_and_reports_a_failure(monkeypatch):
    calls = []
    errors = [0, errno.ENOTSUP, errno.EIO]

    def control(handle, command):
        calls.append(command)
        if number := errors.pop(0):
            raise OSError(number, "failed")

    monkeypatch.setattr(files, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(files, "fcntl", SimpleNamespace(fcntl=control, F_FULLFSYNC="full"))
    monkeypatch.setattr(os, "fsync", lambda handle: calls.append("plain"))
    system.sync(0)
    system.sync(0)
    with pytest.raises(OSError, match="failed"):
        system.sync(0)
    assert calls == ["full", "full", "plain", "full"]


MAPS_A_TEMPORARY_FILE = """
import mmap, sys
from geo_diloco.system.temporary import temporary_folder
with temporary_folder("\\u03b1-", sys.argv[1]) as folder:
    (folder / "weights").write_bytes(b"x")
    with (folder / "weights").open("rb") as file:
        pages = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
"""


def test_a_temporary_folder_with_a_mapped_file_is_deleted(tmp_path):
    ran = subprocess.run([sys.executable, "-c", MAPS_A_TEMPORARY_FILE, tmp_path], input=b"", capture_output=True)
    assert (ran.returncode, ran.stderr) == (0, b"")
    wait_until(lambda: not os.listdir(tmp_path), "the folder to be deleted")


@windows_only
def test_a_reader_waits_while_its_file_is_being_replaced(tmp_path, monkeypatch):
    import _winapi

    path = tmp_path / "record"
    path.write_bytes(AWKWARD)
    exclusive = _winapi.CreateFile(str(path), _winapi.GENERIC_READ, 0, 0, _winapi.OPEN_EXISTING, 0, 0)
    monkeypatch.setattr(files, "time", SimpleNamespace(sleep=lambda _: _winapi.CloseHandle(exclusive)))
    assert system.read_file(path) == AWKWARD
