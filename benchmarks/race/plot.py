"""Draw the race's loss over time as an SVG with light and dark colours, like the manual's diagrams."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping

from benchmarks.race import plan
from benchmarks.race.plan import Record, seconds_of

_LEFT, _TOP, _WIDTH, _HEIGHT, _GAP = 62, 44, 782, 230, 22
_LOSS_RANGE = 0.5
_HEAD = """<svg xmlns="http://www.w3.org/2000/svg" width="860" height="330" viewBox="0 0 860 330" role="img">
<title>Held-out loss over time for each tool and condition</title>
<style>
svg { --page: #ffffff; --text: #1f2328; --muted: #59636e; --grid: #e1e5ea;
  --c0: #0a5cc2; --c1: #b85c00; --c2: #1a7338; --c3: #a8399b; }
@media (prefers-color-scheme: dark) {
  svg { --page: #161b22; --text: #e6edf3; --muted: #a3adb8; --grid: #2c343e;
    --c0: #6cb2ff; --c1: #f5a54a; --c2: #62d07f; --c3: #e68fdc; }
}
text { font: 13px system-ui, sans-serif; fill: var(--muted); text-anchor: middle; }
.title { font-size: 15px; font-weight: 600; fill: var(--text); }
.end { text-anchor: end; }
.page { fill: var(--page); }
.grid { stroke: var(--grid); }
.target { stroke: var(--muted); stroke-dasharray: 4 4; }
polyline { fill: none; stroke: currentColor; stroke-width: 1.6; stroke-linejoin: round; }
circle, .name { fill: currentColor; }
.tool0 { color: var(--c0); font-weight: 600; }
.tool0 polyline { stroke-width: 2.6; }
.tool0 text { font-weight: 600; }
.tool1 { color: var(--c1); }
.tool2 { color: var(--c2); }
.tool3 { color: var(--c3); }
</style>
<rect class="page" width="860" height="330" rx="8"/>"""


def _tenths(target: float) -> range:
    """Return the losses of the grid's lines, in tenths."""
    lowest = math.floor(10 * target - 0.5)
    return range(lowest, lowest + round(10 * _LOSS_RANGE) + 1)


def _y(loss: float, target: float) -> float:
    return round(_HEIGHT * (_tenths(target)[-1] / 10 - min(loss, 10.0)) / _LOSS_RANGE, 1)


def _panel(title: str, records: Mapping[str, Record], target: float, width: int) -> Iterator[str]:
    """Yield the elements of one condition, with the origin at the top left of its axes."""
    span_s = 50 * math.ceil(max(each["duration_s"] for each in records.values()) / 50)
    scale = width / span_s
    yield f'<text class="title" x="{width / 2}" y="-16">{title}</text>'
    for tenths in _tenths(target):
        yield f'<path class="grid" d="M0 {_y(tenths / 10, target)}h{width}"/>'
    for seconds in range(0, span_s, 50 if span_s <= 300 else 100):
        yield f'<text x="{seconds * scale:.1f}" y="{_HEIGHT + 18}">{seconds}</text>'
    yield f'<path class="target" d="M0 {_y(target, target)}h{width}"/>'
    yield f'<text x="22" y="{_y(target, target) - 5}">target</text>'
    ranking = sorted(records, key=lambda tool: seconds_of(records[tool]))
    for tool in reversed(records):
        curve, seconds = records[tool]["curve"], seconds_of(records[tool])
        points = " ".join(f"{time * scale:.1f},{_y(loss, target)}" for time, loss in curve if time <= seconds)
        yield f'<g class="tool{list(plan.PROGRAMS).index(tool)}">'
        yield f'<svg width="{width}" height="{_HEIGHT}"><polyline points="{points}"/></svg>'
        if math.isfinite(seconds):
            yield f'<circle cx="{seconds * scale:.1f}" cy="{_y(dict(curve)[seconds], target)}" r="3.5"/>'
        label = f"{tool} {seconds:.0f} s" if math.isfinite(seconds) else f"{tool} not reached"
        yield f'<text class="name end" x="{width}" y="{18 + 17 * ranking.index(tool)}">{label}</text></g>'


def draw(records: Mapping[tuple[str, str], Record], target: float) -> str:
    """Return the plot of one record for each condition and tool."""
    parts = [_HEAD]
    names = [name for name in plan.CONDITIONS if any(key == name for key, _ in records)]
    width = (_WIDTH + _GAP) // max(1, len(names)) - _GAP
    for tenths in _tenths(target):
        parts.append(f'<text class="end" x="{_LEFT - 8}" y="{_TOP + _y(tenths / 10, target) + 4}">{tenths / 10}</text>')
    parts.append(f'<text transform="translate(20 {_TOP + _HEIGHT / 2}) rotate(-90)">Held-out loss</text>')
    parts.append(f'<text x="{_LEFT + _WIDTH / 2}" y="{_TOP + _HEIGHT + 42}">Seconds</text>')
    for number, name in enumerate(names):
        parts.append(f'<g transform="translate({_LEFT + number * (width + _GAP)} {_TOP})">')
        shown = {tool: each for (key, tool), each in records.items() if key == name}
        parts += _panel(plan.CONDITIONS[name].title, shown, target, width)
        parts.append("</g>")
    return "\n".join([*parts, "</svg>\n"])
