#!/usr/bin/env python3
"""Draws the throughput while nodes join, from the saved output of one run of `scale.py out`.

    benches/scale.py out --nomad target/release/nomad | tee growth.txt
    benches/scale_chart.py growth.txt >docs/images/growth.svg
"""

import argparse
import itertools
import math
import re
from pathlib import Path

LEFT, RIGHT, TOP, BOTTOM = 60, 620, 32, 216
# Both colors are readable on light and dark pages, so the chart needs no background.
GRAY, BLUE = "#737c87", "#2f81f7"


def ticks(highest: float) -> range:
    """Round values from 0 to at least `highest`."""
    steps = (digit * 10**power for power in itertools.count() for digit in [1, 2, 5])
    step = next(step for step in steps if 6 * step >= highest)
    return range(0, math.ceil(highest) + step, step)


def chart(output: str) -> str:
    timeline = re.findall(r"^ *(\d+) s +([\d,]+)/s, \d+ failed \| CPU %([ \d]*)", output, re.MULTILINE)
    timeline = list(itertools.dropwhile(lambda line: line[1] == "0", timeline))
    joins = re.findall(r"^ *(\d+) s +shards before the growth", output, re.MULTILINE)
    if len(joins) != 1 or len(timeline) < 3:
        raise SystemExit("error: expected the output of one run of `scale.py out` with the layout `auto`")
    # The clients start during the first interval, so the chart begins at its end.
    start = int(timeline[0][0])
    points = [(int(end) - start, int(rate.replace(",", ""))) for end, rate, _ in timeline[1:]]
    duration = points[-1][0]
    rates = ticks(max(1, *(rate for _, rate in points)))
    before, after = (len(timeline[index][2].split()) for index in [0, -1])

    def x(seconds: int) -> int:
        return round(LEFT + (RIGHT - LEFT) * seconds / duration)

    def y(rate: int) -> int:
        return round(BOTTOM - (BOTTOM - TOP) * rate / rates[-1])

    def label(left: int, baseline: int, text: str, anchor: str = "middle") -> str:
        return f'<text x="{left}" y="{baseline}" text-anchor="{anchor}">{text}</text>'

    joined = x(int(joins[0]) - start)
    grid = "".join(f"M{LEFT} {y(rate)}H{RIGHT}" for rate in rates)
    curve = "".join(f"V{y(rate)}H{x(end)}" for end, rate in points)
    lines = [
        '<svg xmlns="http://www.w3.org/2000/svg" width="640" height="244" viewBox="0 0 640 244" role="img"',
        f'  font-family="sans-serif" font-size="13" fill="{GRAY}">',
        f"<title>Operations per second while a cluster grows from {before} to {after} nodes</title>",
        f'<path d="{grid}" stroke="{GRAY}" opacity="0.3"/>',
        f'<path d="M{joined} 4V{BOTTOM}" stroke="{GRAY}" stroke-dasharray="4"/>',
        f'<path d="M{LEFT} {y(points[0][1])}{curve}" fill="none" stroke="{BLUE}" stroke-width="2"/>',
        label(LEFT - 8, 16, "ops/s", "end"),
        label(joined - 8, 16, f"{before} nodes", "end"),
        label(joined + 8, 16, f"{after - before} more nodes join", "start"),
        *(label(LEFT - 8, y(rate) + 4, f"{rate:,}", "end") for rate in rates),
        *(label(x(seconds), BOTTOM + 20, f"{seconds} s") for seconds in ticks(duration) if seconds <= duration),
        "</svg>",
    ]
    return "\n".join(lines)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("output", type=Path, help="a file with the output of `scale.py out`")
    print(chart(parser.parse_args().output.read_text()))
