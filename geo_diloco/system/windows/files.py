"""Open files that can be renamed and deleted meanwhile, and restrict files to their user."""

from __future__ import annotations

import ctypes
import msvcrt
import os
import sys
from ctypes import byref
from ctypes.wintypes import BOOL, DWORD, HANDLE, LPCWSTR, LPVOID, LPWSTR
from functools import cache

assert sys.platform == "win32"

from geo_diloco.system.windows.api import close_handle, function

_GENERIC_READ = 0x80000000
_GENERIC_WRITE = 0x40000000
_ACCESS = {os.O_RDONLY: _GENERIC_READ, os.O_WRONLY: _GENERIC_WRITE, os.O_RDWR: _GENERIC_READ | _GENERIC_WRITE}
_FILE_SHARE_READ_WRITE_DELETE = 7
_DISPOSITIONS = {
    os.O_CREAT | os.O_EXCL: 1,  # CREATE_NEW
    os.O_CREAT | os.O_TRUNC: 2,  # CREATE_ALWAYS
    0: 3,  # OPEN_EXISTING
    os.O_CREAT: 4,  # OPEN_ALWAYS
}
_FILE_ATTRIBUTE_NORMAL = 0x80
_FILE_FLAG_BACKUP_SEMANTICS = 0x02000000
_DACL_SECURITY_INFORMATION = 4
_SDDL_REVISION_1 = 1
_CURRENT_PROCESS = HANDLE(-1)
_TOKEN_QUERY = 8
_TOKEN_USER = 1
_LOCKED_BYTE = 1 << 30
"""A lock also keeps readers out, so it covers a byte far beyond the file's content."""

_create_file = function("kernel32", "CreateFileW", HANDLE, LPCWSTR, DWORD, DWORD, LPVOID, DWORD, DWORD, HANDLE)
_flush = function("kernel32", "FlushFileBuffers", BOOL, HANDLE)
_open_token = function("advapi32", "OpenProcessToken", BOOL, HANDLE, DWORD, LPVOID)
_read_token = function("advapi32", "GetTokenInformation", BOOL, HANDLE, DWORD, LPVOID, DWORD, LPVOID)
_sid_to_text = function("advapi32", "ConvertSidToStringSidW", BOOL, LPVOID, LPVOID)
_set_security = function("advapi32", "SetFileSecurityW", BOOL, LPCWSTR, DWORD, LPVOID)
_parse_descriptor = function(
    "advapi32", "ConvertStringSecurityDescriptorToSecurityDescriptorW", BOOL, LPCWSTR, DWORD, LPVOID, LPVOID
)


class _SecurityAttributes(ctypes.Structure):
    _fields_ = (("size", DWORD), ("descriptor", LPVOID), ("is_inherited", BOOL))


def open_shared(path: str, flags: int, *, is_private: bool) -> int:
    """Return a binary file descriptor for the flags of `os.open`."""
    handle = _open_handle(path, flags, _FILE_ATTRIBUTE_NORMAL, _private_descriptor() if is_private else None)
    try:
        return msvcrt.open_osfhandle(handle, (flags & os.O_APPEND) | os.O_NOINHERIT)
    except OSError:
        close_handle(handle)
        raise


def try_lock(handle: int) -> bool:
    position = os.lseek(handle, 0, os.SEEK_CUR)
    os.lseek(handle, _LOCKED_BYTE, os.SEEK_SET)
    try:
        msvcrt.locking(handle, msvcrt.LK_NBLCK, 1)
    except PermissionError:
        return False
    finally:
        os.lseek(handle, position, os.SEEK_SET)
    return True


def flush_folder(path: str) -> None:
    handle = _open_handle(path, os.O_RDWR, _FILE_FLAG_BACKUP_SEMANTICS, None)
    try:
        _flush(handle)
    finally:
        close_handle(handle)


def make_private(path: str) -> None:
    _set_security(path, _DACL_SECURITY_INFORMATION, _private_descriptor())


def _open_handle(path: str, flags: int, attributes: int, descriptor: LPVOID | None) -> int:
    access = _ACCESS[flags & (os.O_WRONLY | os.O_RDWR)]
    disposition = _DISPOSITIONS[flags & (os.O_CREAT | os.O_EXCL | os.O_TRUNC)]
    security = byref(_SecurityAttributes(ctypes.sizeof(_SecurityAttributes), descriptor, False))
    try:
        return int(_create_file(path, access, _FILE_SHARE_READ_WRITE_DELETE, security, disposition, attributes, None))
    except OSError as exc:
        exc.filename = path
        raise


@cache
def _private_descriptor() -> LPVOID:
    """Return an access list that inherits nothing (P), and allows (A) everything (FA) to this user and the system."""
    descriptor = LPVOID()
    _parse_descriptor(f"D:P(A;;FA;;;{_user_sid()})(A;;FA;;;SY)", _SDDL_REVISION_1, byref(descriptor), None)
    return descriptor


def _user_sid() -> str:
    token = HANDLE()
    user = (LPVOID * 32)()  # a pointer to the SID, attributes, and the SID itself
    _open_token(_CURRENT_PROCESS, _TOKEN_QUERY, byref(token))
    try:
        _read_token(token, _TOKEN_USER, user, ctypes.sizeof(user), byref(DWORD()))
    finally:
        close_handle(token)
    text = LPWSTR()
    _sid_to_text(user[0], byref(text))
    return str(text.value)
