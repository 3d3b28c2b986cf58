"""Exceptions of this package, each with a stable code and an exit status.

    GeoDilocoError
    ├── UserError                  exit 2: a mistake in the user's input
    │   ├── ManifestError          GD-101  a run manifest that can't be used
    │   ├── InviteError            GD-102  an invite that can't be read
    │   ├── ConfigError            GD-103  a flag, path or environment value
    │   ├── DataError              GD-104  no usable training data
    │   │   └── ConsentError       GD-108  data that the user has not allowed a manifest to read
    │   ├── ModelError             GD-105  a model that can't be built or has no trainable parameters
    │   ├── RunDirError            GD-106  a run directory that is missing, in use or damaged
    │   ├── BackupError            GD-109  a backup or public location that can't be used or restored from
    │   └── ResourceError          GD-107  too little memory or disk for the run
    │       ├── DiskShortageError  GD-107  too little disk
    │       └── QuotaError         GD-110  a learner's daily traffic is used up
    ├── DirectoryError             GD-201  the DHT can't be started or reached (exit 3)
    ├── RefusedError               GD-202  the run refused to admit this peer (exit 4)
    │   └── ExcludedError          GD-210  this learner is excluded for bad work (exit 4)
    ├── RemoteProtocolError        GD-203  another peer violated the protocol
    ├── LocalProtocolError         GD-204  this peer violated the protocol, which is a bug
    ├── TransferError              GD-205  a request or blob transfer failed
    ├── SlowError                  GD-206  the local peer did not stop or respond in time
    ├── RunOverError               GD-207  the run is finished, and nobody serves it any more (exit 0)
    ├── RankError                  GD-211  another rank of this learner failed or is out of step
    │   └── InterconnectError      GD-212  NCCL or gloo can't connect the ranks of this learner
    ├── FrameError                 GD-301  bytes that are not a valid codec frame
    │   ├── TruncatedFrame         GD-302  shorter than it declares
    │   ├── FrameLengthError       GD-303  a declared length disagrees with the layout or the bytes
    │   ├── NonFiniteFrame         GD-304  a scale or value that is NaN or infinite
    │   ├── OversizedFrame         GD-305  would decompress to more than the layout allows
    │   └── FrameLayoutError       GD-306  made for another fragment layout or codec
    ├── BlobError                  GD-401  bytes that don't match their digest, or aren't there
    ├── LayoutError                GD-402  two models whose fragment layouts differ
    ├── DigestMismatch             GD-403  a state that should be bit-identical is not
    │   └── ArithmeticMismatch     GD-406  this machine computes other bits than its peers
    ├── TapeError                  GD-404  a tape that can't be read or that diverges
    └── SimulationError            GD-405  a simulated run broke an invariant

A message says what happened, what was expected and what to do. A code never changes its meaning.
"""

from __future__ import annotations

import re
from typing import ClassVar


def hide_invites(text: str) -> str:
    """Mask any invites and relay secrets in a text. An error may quote one that was given as the wrong argument."""
    text = re.sub(r"(relay:/+)[A-Za-z0-9_-]{16,}", r"\1...", text)
    return re.sub(r"(gd\d+-)[A-Za-z0-9_-]{40,}", r"\1...", text)


class GeoDilocoError(Exception):
    """Base class of the errors that this package raises deliberately.

    With `remedy`, the message is "problem; remedy", and both parts are available as attributes.
    """

    code: ClassVar[str] = "GD-000"
    exit_status: ClassVar[int] = 1
    commands = ""
    """The end of the message, if that has commands on lines of their own. They are printed unchanged."""

    def __init__(self, *args: object, remedy: str = "") -> None:
        super().__init__(*(hide_invites(each) if isinstance(each, str) else each for each in args))
        self.problem = super().__str__()
        """The message without the remedy."""
        self.remedy = hide_invites(remedy)
        """What the user can do, or "" if no separate remedy was given."""
        if remedy:
            self.args = (f"{self.problem}; {self.remedy}",)


class UserError(GeoDilocoError):
    """A mistake in the user's input. It is reported in one line, with exit status 2."""

    code = "GD-100"
    exit_status = 2


class ManifestError(UserError):
    """A run manifest that can't be used. Names the key, the value and what is allowed."""

    code = "GD-101"


class InviteError(UserError):
    """An invite string that can't be read."""

    code = "GD-102"


class ConfigError(UserError):
    """A flag, a path or an environment value that can't be used."""

    code = "GD-103"


class DataError(UserError):
    """Training data that is missing, empty or unreadable."""

    code = "GD-104"


class ModelError(UserError):
    """A model that can't be built."""

    code = "GD-105"


class RunDirError(UserError):
    """A run directory that is missing, in use by another process, or damaged."""

    code = "GD-106"


class ResourceError(UserError):
    """A run that needs more memory or disk than this machine has."""

    code = "GD-107"


class DiskShortageError(ResourceError):
    """A role needs more disk space than is free, or than `max_disk` allows."""


class QuotaError(ResourceError):
    """A learner has left because its `quota` for the day is used up. If it joins again, it waits for the next day."""

    code = "GD-110"


class ConsentError(DataError):
    """The manifest names a data source that this machine's user has not given permission to read."""

    code = "GD-108"


class BackupError(UserError):
    """A backup or public location that can't be used or restored from."""

    code = "GD-109"


class DirectoryError(GeoDilocoError):
    """The DHT can't be started or reached."""

    code = "GD-201"
    exit_status = 3


class RefusedError(GeoDilocoError):
    """The run refused to admit this peer. The message gives the reason."""

    code = "GD-202"
    exit_status = 4


class ExcludedError(RefusedError):
    """The syncer excluded this learner for repeated bad work."""

    code = "GD-210"


class RemoteProtocolError(GeoDilocoError):
    """Another peer sent something that the protocol does not allow."""

    code = "GD-203"

    def __init__(self, message: str, *, peer: str = "unknown", remedy: str = "") -> None:
        super().__init__(f"peer {peer[:8]}: {message}", remedy=remedy)
        self.peer = peer
        self.detail = hide_invites(message)
        """The problem without the "peer ...: " prefix."""


class LocalProtocolError(GeoDilocoError):
    """This peer violated the protocol, which indicates a bug in this package."""

    code = "GD-204"


class TransferError(GeoDilocoError):
    """A request or blob transfer failed. A retried transfer resumes where it stopped."""

    code = "GD-205"

    def __init__(
        self,
        message: str = "",
        *,
        address: str = "",
        remedy: str = "",
        method: str = "",
        status: int | None = None,
        refusal: str = "",
    ) -> None:
        super().__init__(f"{address}: {message}" if address else message, remedy=remedy)
        self.detail = hide_invites(message)
        """The problem without the "address: " prefix."""
        self.method, self.status, self.refusal = method, status, refusal
        """If the server sent an HTTP error: the request's method, the HTTP status and the body's `error` code."""
        self.answer = ""
        """If the server sent an HTTP error: the problem in words that need no knowledge of HTTP."""


class SlowError(GeoDilocoError, TimeoutError):
    """The local peer did not stop or respond in time, usually because its disk or machine is very busy."""

    code = "GD-206"


class RunOverError(GeoDilocoError):
    """The run that this peer tried to join has finished, and no peer serves it any more. The exit status is 0."""

    code = "GD-207"
    exit_status = 0


class RankError(GeoDilocoError):
    """Another rank of this learner failed, exited or did not make the same call as this rank."""

    code = "GD-211"


class InterconnectError(RankError):
    """NCCL or gloo cannot connect the ranks. The cause is usually a machine's set-up, which a restart does not cure."""

    code = "GD-212"


class FrameError(GeoDilocoError):
    """Bytes that are not a valid codec frame."""

    code = "GD-301"


class TruncatedFrame(FrameError):
    """A frame that is shorter than its declared length."""

    code = "GD-302"


class FrameLengthError(FrameError):
    """A declared length that disagrees with the layout or with the bytes that follow."""

    code = "GD-303"


class NonFiniteFrame(FrameError):
    """A frame with a scale or a value that is NaN or infinite."""

    code = "GD-304"


class OversizedFrame(FrameError):
    """A frame that would decompress to more bytes than its layout allows."""

    code = "GD-305"


class FrameLayoutError(FrameError):
    """A frame made for another layout, fragment or codec."""

    code = "GD-306"


class BlobError(GeoDilocoError):
    """A blob is missing, or its bytes do not match its digest."""

    code = "GD-401"


class LayoutError(GeoDilocoError):
    """Two fragment layouts that differ; the message names the first difference."""

    code = "GD-402"
    exit_status = 4


class DigestMismatch(GeoDilocoError):
    """A fragment's digest differs from the digest that the commit records."""

    code = "GD-403"


class ArithmeticMismatch(DigestMismatch):
    """This machine decodes or applies a known update to other bits than its peers."""

    code = "GD-406"


class TapeError(GeoDilocoError):
    """A tape that can't be read, or whose replay diverges."""

    code = "GD-404"


class SimulationError(GeoDilocoError):
    """A simulated run violated an invariant, or its outcome differs from what the scenario expects."""

    code = "GD-405"


def error_text(error: GeoDilocoError) -> str:
    """Return the code and the message on one line, followed by any commands."""
    message = " ".join(str(error).removesuffix(error.commands).split()) + error.commands
    return f"error {error.code}: {message}" if error.exit_status else message
