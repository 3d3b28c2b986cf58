"""The operations that differ between Linux, macOS and Windows, with one behaviour for all three.

The entry point imports this package before anything slow, so the names here need only the standard library. Import
the other modules where they are used.
"""

from geo_diloco.system.clock import thread_seconds, uptime_ns
from geo_diloco.system.files import (
    allocate,
    link_folder,
    linked_folder,
    lock,
    make_private,
    make_private_folder,
    open_descriptor,
    open_file,
    pread,
    pwrite,
    raise_file_limit,
    read_file,
    remove,
    rename,
    replace,
    sync,
    sync_file,
    sync_folder,
)
from geo_diloco.system.shell import command_arguments, command_line, quote
from geo_diloco.system.terminal import (
    HANGUP,
    forward_signals,
    is_console_closing,
    outlive_terminal,
    raise_on_signals,
    stop_signals,
    use_utf8_output,
)

__all__ = [
    "HANGUP",
    "allocate",
    "command_arguments",
    "command_line",
    "forward_signals",
    "is_console_closing",
    "link_folder",
    "linked_folder",
    "lock",
    "make_private",
    "make_private_folder",
    "open_descriptor",
    "open_file",
    "outlive_terminal",
    "pread",
    "pwrite",
    "quote",
    "raise_file_limit",
    "raise_on_signals",
    "read_file",
    "remove",
    "rename",
    "replace",
    "stop_signals",
    "sync",
    "sync_file",
    "sync_folder",
    "thread_seconds",
    "uptime_ns",
    "use_utf8_output",
]
