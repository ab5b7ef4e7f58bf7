"""Draws the throughput while nodes join, from the timelines of `scale.py --output`."""

import itertools
import math
from collections.abc import Mapping, Sequence

LEFT, RIGHT, TOP, BOTTOM = 60, 620, 32, 216
# Both colors are readable on light and dark pages, so the chart needs no background.
GRAY, BLUE = "#737c87", "#2f81f7"


def ticks(highest: float) -> range:
    """Round values from 0 to at least `highest`."""
    steps = (digit * 10**power for power in itertools.count() for digit in [1, 2, 5])
    step = next(step for step in steps if 6 * step >= highest)
    return range(0, math.ceil(highest) + step, step)


def chart(timelines: Mapping[str, Sequence[Sequence[float]]]) -> str:
    """Each point has the end of an interval, in seconds after the first new node has started, and its rate."""
    points = [point for timeline in timelines.values() for point in timeline]
    first, last = min(end for end, _ in points), max(end for end, _ in points)
    rates = ticks(max(1, *(rate for _, rate in points)))
    step = ticks(last - first).step

    def x(seconds: float) -> int:
        return round(LEFT + (RIGHT - LEFT) * (seconds - first) / (last - first))

    def y(rate: float) -> int:
        return round(BOTTOM - (BOTTOM - TOP) * rate / rates[-1])

    def label(left: int, baseline: int, text: str, anchor: str = "middle", color: str = GRAY) -> str:
        return f'<text x="{left}" y="{baseline}" text-anchor="{anchor}" fill="{color}">{text}</text>'

    def curve(name: str, color: str, width: int) -> str:
        (start, _), *rest = timelines[name]
        steps = "".join(f"V{y(rate)}H{x(end)}" for end, rate in rest)
        return f'<path d="M{x(start)} {y(rest[0][1])}{steps}" fill="none" stroke="{color}" stroke-width="{width}"/>'

    grid = "".join(f"M{LEFT} {y(rate)}H{RIGHT}" for rate in rates)
    times = range(math.ceil(first / step) * step, math.floor(last) + 1, step)
    lines = [
        '<svg xmlns="http://www.w3.org/2000/svg" width="640" height="244" viewBox="0 0 640 244" role="img"',
        '  font-family="sans-serif" font-size="13">',
        "<title>Puts per second while three nodes join three saturated nodes, and in a control that no node joins</title>",
        f'<path d="{grid}" stroke="{GRAY}" opacity="0.3"/>',
        f'<path d="M{x(0)} 4V{BOTTOM}" stroke="{GRAY}" stroke-dasharray="4"/>',
        curve("control", GRAY, 1),
        curve("growth", BLUE, 2),
        label(LEFT - 8, 16, "puts/s", "end"),
        label(x(0) + 8, 16, "three more nodes join", "start", BLUE),
        label(RIGHT, 16, "control: no node joins", "end"),
        *(label(LEFT - 8, y(rate) + 4, f"{rate:,}", "end") for rate in rates),
        *(label(x(seconds), BOTTOM + 20, f"{seconds} s") for seconds in times),
        "</svg>\n",
    ]
    return "\n".join(lines)
