"""Confine a process to a job object."""

from __future__ import annotations

import ctypes
import sys
from contextlib import ExitStack
from ctypes import byref, c_size_t, c_uint64
from ctypes.wintypes import BOOL, DWORD, HANDLE, LPVOID

assert sys.platform == "win32"

from geo_diloco.system.windows.api import close_handle, function

_EXTENDED_LIMIT_INFORMATION = 9
_LIMIT_ACTIVE_PROCESS = 0x8
_LIMIT_PROCESS_MEMORY = 0x100
_LIMIT_DIE_ON_UNHANDLED_EXCEPTION = 0x400
_LIMIT_KILL_ON_JOB_CLOSE = 0x2000
_LIMITS = _LIMIT_ACTIVE_PROCESS | _LIMIT_PROCESS_MEMORY | _LIMIT_DIE_ON_UNHANDLED_EXCEPTION | _LIMIT_KILL_ON_JOB_CLOSE
_PROCESS_TERMINATE = 0x1
_PROCESS_SET_QUOTA = 0x100
_THREAD_QUERY_INFORMATION = 0x40
_TICK_S = 1e-7

_create_job = function("kernel32", "CreateJobObjectW", HANDLE, LPVOID, LPVOID)
_set_limits = function("kernel32", "SetInformationJobObject", BOOL, HANDLE, DWORD, LPVOID, DWORD)
_assign = function("kernel32", "AssignProcessToJobObject", BOOL, HANDLE, HANDLE)
_open_process = function("kernel32", "OpenProcess", HANDLE, DWORD, BOOL, DWORD)
_open_thread = function("kernel32", "OpenThread", HANDLE, DWORD, BOOL, DWORD)
_thread_times = function("kernel32", "GetThreadTimes", BOOL, HANDLE, LPVOID, LPVOID, LPVOID, LPVOID)


class _JobLimits(ctypes.Structure):
    """JOBOBJECT_EXTENDED_LIMIT_INFORMATION."""

    _fields_ = (
        ("time_limits", c_uint64 * 2),
        ("flags", DWORD),
        ("working_set_range", c_size_t * 2),
        ("active_processes", DWORD),
        ("affinity", c_size_t),
        ("priority_classes", DWORD * 2),
        ("io_counters", c_uint64 * 6),
        ("process_memory", c_size_t),
        ("job_memory_and_peaks", c_size_t * 3),
    )


class JobObject:
    """Limits a process's memory, keeps it from starting others, and ends it when this process ends."""

    def __init__(self, pid: int, thread_id: int, memory_bytes: int) -> None:
        with ExitStack() as handles:
            job = _create_job(None, None)
            handles.callback(close_handle, job)
            limits = _JobLimits(flags=_LIMITS, active_processes=1, process_memory=memory_bytes)
            _set_limits(job, _EXTENDED_LIMIT_INFORMATION, byref(limits), ctypes.sizeof(limits))
            process = _open_process(_PROCESS_TERMINATE | _PROCESS_SET_QUOTA, False, pid)
            handles.callback(close_handle, process)
            _assign(job, process)
            self._thread = _open_thread(_THREAD_QUERY_INFORMATION, False, thread_id)
            handles.callback(close_handle, self._thread)
            self.close = handles.pop_all().close

    def cpu_seconds(self) -> float:
        """Return the processor time of the process's working thread."""
        unused = c_uint64()
        kernel = c_uint64()
        user = c_uint64()
        _thread_times(self._thread, byref(unused), byref(unused), byref(kernel), byref(user))
        return (kernel.value + user.value) * _TICK_S
