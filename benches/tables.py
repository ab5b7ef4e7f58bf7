#!/usr/bin/env python3
"""Generates the tables of `docs/performance.md` from the result files in `benches/results`.

    benches/features.py --nomad target/release/nomad --output benches/results/processes.json processes
    benches/tables.py [--check]

A table follows a line `<!-- results: NAME -->`, and has the medians of the file `NAME.json`. With `--check`, the script
changes nothing, and fails if a table is out of date.
"""

import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from suite import report
from suite.report import CLIENT, P99, RATE, SERVER, Result

RESULTS = Path(__file__).resolve().parent / "results"
PAGE = RESULTS.parents[1] / "docs" / "performance.md"
TABLE = re.compile(r"^(<!-- results: ([\w-]+) -->\n\n)(?:\|.*\n)+", re.MULTILINE)
CALLS = {"put": "put", "get": "linearizable get", "update": "update"}

type Cases = dict[str, list[Result]]


def beside_peer(case: list[Result], *figures: str) -> list[str]:
    """The rates, their ratio, and then each figure of NodeNomad and of the case's only peer."""
    [(own, peer)] = report.comparisons(case, "peer")
    rates, *others = (report.pair([own.median(name), peer.median(name)]) for name in [RATE, *figures])
    return [rates, f"{report.ratio(own, peer, RATE):.1f}", *others]


def processes(cases: Cases) -> Iterator[list[str]]:
    yield ["Call", "Processes", "ops/s", "Ratio", "p99 ms", "Server CPU µs/op", "Client CPU µs/op"]
    for call, label in CALLS.items():
        for name, case in cases.items():
            if name.startswith(f"processes/{call}/"):
                yield [label, name.rpartition("/")[2], *beside_peer(case, P99, SERVER, CLIENT)]


def collections(cases: Cases) -> Iterator[list[str]]:
    yield ["Command", "ops/s", "Ratio", "p99 ms", "Server CPU µs/op"]
    for name, case in cases.items():
        yield [f"`{name.rpartition('/')[2].upper()}`", *beside_peer(case, P99, SERVER)]


TABLES: dict[str, Callable[[Cases], Iterator[list[str]]]] = {"processes": processes, "collections": collections}


def generate(marked: re.Match[str]) -> str:
    marker, name = marked.groups()
    header, *rows = TABLES[name](report.by_case(report.load([RESULTS / f"{name}.json"])))
    lines = [f"| {' | '.join(row)} |\n" for row in [header, *rows]]
    return "".join([marker, lines[0], "|---" * len(header) + "|\n", *lines[1:]])


def main() -> None:
    if sys.argv[1:] not in ([], ["--check"]):
        sys.exit("usage: benches/tables.py [--check]")
    old = PAGE.read_text()
    new = TABLE.sub(generate, old)
    if not sys.argv[1:]:
        PAGE.write_text(new)
    elif new != old:
        sys.exit(f"the tables of {PAGE.name} differ from the result files; run benches/tables.py")


if __name__ == "__main__":
    main()
