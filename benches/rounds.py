"""Alternating runs of several systems, and their results."""

import argparse
import contextlib
import json
import statistics
import sys
from collections.abc import Callable
from pathlib import Path

# The figures of one run, by name.
Figures = dict[str, float]
Run = Callable[[contextlib.ExitStack], Figures]
# The runs of one case, by system.
Rounds = dict[str, list[Figures]]


def compare(title: str, runs: dict[str, Run], rounds: int) -> Rounds:
    """Alternates between the runs, and prints a table of medians and ranges. Ratios refer to the first column."""
    results: Rounds = {name: [] for name in runs}
    for number in range(rounds):
        for name, run in runs.items():
            with contextlib.ExitStack() as stack:
                results[name].append(run(stack))
            rounded = {figure: round(value, 2) for figure, value in results[name][-1].items()}
            print(f"{title}, round {number + 1}, {name}: {rounded}", file=sys.stderr, flush=True)
    print(f"\n| {title} | {' | '.join(runs)} |\n|{'---|' * (len(runs) + 1)}")
    for figure in dict.fromkeys(figure for column in results.values() for figure in column[0]):
        columns = [[figures[figure] for figures in column if figure in figures] for column in results.values()]
        cells = [format_cell(values, columns[0] if number else []) for number, values in enumerate(columns)]
        print(f"| {figure} | {' | '.join(cells)} |", flush=True)
    return results


def format_cell(values: list[float], baseline: list[float]) -> str:
    if not values:
        return ""
    median = statistics.median(values)
    digits = 0 if median >= 100 else 2
    text = f"{median:,.{digits}f}"
    if len(values) > 1:
        text += f" ({min(values):,.{digits}f} to {max(values):,.{digits}f})"
    if baseline and statistics.median(baseline) > 0:
        text += f", ratio {median / statistics.median(baseline):.2f}"
    return text


def add_output_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--output", type=Path, help="a JSON file for the figures of all runs")


def save(path: Path | None, cases: dict[str, Rounds], **others: object) -> None:
    if path:
        path.write_text(json.dumps({"cases": cases, **others}))
