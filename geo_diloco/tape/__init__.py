"""Record and replay the tape: every event that a peer's core handled, with its time and a hash of its effects.

The core is a function of its events, so a fresh core that is fed a tape must return the same effects. `replay` names
the first record where it does not. Each event is written unbuffered *before* the core sees it, so the tape survives a
crash. A truncated last line is ignored. A tape contains no tensors, private keys or access tokens.

Each line is a JSON object of one of these kinds:

    boot      starts the records of one process, and holds everything needed to build its core
    event     an event and its time `t`, in milliseconds of the process's monotonic clock
    effects   follows an event that had effects, with their hash and a checksum of the preceding lines
    segment   continues a process in a new file after rotation
    totals    carries a learner's token counts forward, past deleted segments

The checksum reveals a changed event even if its effects are the same. Events after a process's last `effects` record
have no checksum. Records are parsed by the dataclasses' type hints, and anything else raises `TapeError`.

The hash covers the codes and fields of reasons, so rewording a message changes none. The records of another revision of
the core are read and their checksums verified, but they are not executed again.
"""

from __future__ import annotations

from geo_diloco.tape.balance import (
    FragmentBalance,
    LearnerBalance,
    TokenSummary,
    summarize_boots,
    summarize_tokens,
)
from geo_diloco.tape.record import Boot, TapeBoot, TapeEvent, read_tape
from geo_diloco.tape.replayer import ReplayResult, replay, replay_boot
from geo_diloco.tape.serialization import TAPE_VERSION, build, effects_hash, from_json, plain, to_json
from geo_diloco.tape.tail import tokens_lost_after
from geo_diloco.tape.writer import TapeWriter

__all__ = [
    "TAPE_VERSION",
    "Boot",
    "FragmentBalance",
    "LearnerBalance",
    "ReplayResult",
    "TapeBoot",
    "TapeEvent",
    "TapeWriter",
    "TokenSummary",
    "build",
    "effects_hash",
    "from_json",
    "plain",
    "read_tape",
    "replay",
    "replay_boot",
    "summarize_boots",
    "summarize_tokens",
    "to_json",
    "tokens_lost_after",
]
