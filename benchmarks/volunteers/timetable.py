"""Who visits the run, when and for how long, and when its organiser ends it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, NamedTuple

TO_THE_END = 1500


class Visit(NamedTuple):
    machine: str
    """A machine that appears twice keeps its folder."""
    name: str
    """The volunteer's `--name`, if it gives one."""
    start_s: int
    seconds: int
    pace_ms: int
    end: Literal["ctrl-c", "kill", "vanish"] = "ctrl-c"
    """A machine that vanishes loses its link first, and for good."""
    flags: tuple[str, ...] = ()


@dataclass(frozen=True)
class Timetable:
    visits: tuple[Visit, ...]
    """In the order of their starts."""
    cooldown_at_s: int
    cooldown_tokens: int


VISITS = (
    Visit("ash-desk", "ash", 0, 480, 300),
    Visit("beech", "beech", 8, 300, 600, "kill"),
    Visit("cedar", "cedar", 18, 90, 1200),
    Visit("elm", "elm", 28, 240, 400),
    Visit("notebook1", "fir", 40, 120, 600, "vanish"),
    Visit("gum", "gum", 55, 270, 900),
    Visit("hazel", "hazel", 70, 70, 400, "kill"),
    Visit("larch", "larch", 90, 220, 480, flags=("--quota", "1MB/day")),
    Visit("lime", "lime", 110, 210, 600, flags=("--max-down", "64kbit")),
    Visit("hazel", "hazel", 142, 150, 400),
    Visit("notebook2", "fir", 180, 120, 600, "vanish"),
    Visit("maple", "maple", 200, 60, 300),
    # From 325 s, ash is alone. Then six join at once.
    Visit("oak", "oak", 430, 90, 400),
    Visit("palm", "palm", 430, 150, 1200, "kill"),
    Visit("pine", "pine", 430, 240, 600),
    Visit("plum", "plum", 430, 330, 300, "kill"),
    Visit("rowan", "Érable | <Team 北>", 430, TO_THE_END, 480),
    Visit("spruce", "spruce", 430, 420, 900),
    Visit("beech", "beech", 520, 360, 600),
    Visit("ash-laptop", "ash", 545, TO_THE_END, 600),
    Visit("spare-pc", "", 570, TO_THE_END, 400),
    Visit("cedar", "cedar", 600, 120, 1200),
    Visit("notebook3", "teak", 630, 70, 400, "vanish"),
    Visit("ash-desk", "ash", 680, TO_THE_END, 300),
    Visit("notebook4", "teak", 720, TO_THE_END, 400),
    Visit("yew", "yew", 770, 60, 600),
)
OPEN_RUN = Timetable(VISITS, cooldown_at_s=830, cooldown_tokens=800_000)
