#!/usr/bin/env python3
"""Generates the figures of `README.md` and `docs/performance.md`, and the chart, from the files in `benches/results`.

    benches/tables.py [--check]

The generated text stands between the lines `<!-- results: NAME -->` and `<!-- end -->`. It has medians, and is empty if
its result file is missing. With `--check`, the script changes nothing. It then fails if a page is out of date, or if the
results are from several releases or machines.
"""

import json
import math
import re
import statistics
import sys
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from scale_chart import chart
from suite.report import CLIENT, P50, P99, RATE, SERVER, number, pair

RESULTS = Path(__file__).resolve().parent / "results"
ROOT = RESULTS.parents[1]
PAGES = [ROOT / "README.md", ROOT / "docs" / "performance.md"]
CHART = ROOT / "docs" / "images" / "growth.svg"
REGION = re.compile(r"^(<!-- results: ([\w-]+) -->\n).*?^(<!-- end -->)$", re.MULTILINE | re.DOTALL)

NOMAD = "NodeNomad"
CALLS = {"put": "put", "get": "linearizable get", "update": "update"}
CLIENTS = {"native": "native", "go": "Go SDK"}
TRANSACTIONS = {
    "alone": "an order, from one caller",
    "uncontended": "an order, with a stock for each caller",
    "stock": "an order, with one stock for all",
    "addition": "the same, as an addition with a bound",
    "transfer": "a transfer between skewed accounts",
}
COMMANDS = {
    "collections/set": "`SET`",
    "collections/hset": "`HSET`",
    "collections/xadd": "`XADD`",
    "collections/zadd": "`ZADD`",
    "redis/incr-one-key/leader": "`INCR` on one key",
    "redis/set-pipelined/leader": "`SET`, pipelined",
    "redis/get/leader": "`GET`",
    "redis/get-pipelined/leader": "`GET`, pipelined",
}
REDIS_SYSTEMS = {NOMAD: NOMAD, "redis-replicated": "Replicated Redis", "redis": "Redis", "valkey": "Valkey", "kvrocks": "Kvrocks"}

type Runs = list[dict[str, float | None]]
# The runs of each system.
type Case = dict[str, Runs]
type Cases = dict[str, Case]
type Rows = Iterator[list[str]]
# The content of each result file, by name.
type Results = dict[str, Any]


def median(runs: Runs, figure: str) -> float:
    """Returns NaN without runs. A null stands for a time that was never reached."""
    return statistics.median(math.inf if (value := run[figure]) is None else value for run in runs) if runs else math.nan


def both(case: Case, figure: str) -> list[float]:
    """The medians of NodeNomad and of etcd, whose name can include its variant or version."""
    return [median(case[NOMAD], figure), median(next((case[name] for name in case if name.startswith("etcd")), []), figure)]


def ratio(case: Case, figure: str = RATE) -> float:
    own, other = both(case, figure)
    return own / other


def beside_etcd(case: Case, rate: str, *figures: str) -> list[str]:
    """The rates, their ratio, and then each figure of both systems."""
    quotient = "" if math.isnan(ratio(case, rate)) else f"{ratio(case, rate):.1f}"
    return [pair(both(case, rate)), quotient, *(pair(both(case, figure)) for figure in figures)]


def growth(cases: Cases) -> Rows:
    def figure(name: str) -> float:
        return median(cases["growth"][NOMAD], name)

    def time(name: str) -> str:
        return "not within the run" if math.isinf(figure(name)) else f"{figure(name):.0f} s"

    yield ["Control, puts/s", "Lowest 20 s", "Back at the control's rate", "1.5 times that rate", "Final rate", "Failed requests"]
    yield [
        number(figure("ops/s of the control")),
        f"{figure('lowest 20 s / control'):.0%}",
        time("seconds to recover"),
        time("seconds to 1.5 times the control"),
        f"{figure('ops/s') / figure('ops/s of the control'):.0%}",
        f"{figure('failed requests'):,.0f}",
    ]


def processes(cases: Cases) -> Rows:
    yield ["Call", "Processes", "ops/s", "Ratio", "p99 ms", "Server CPU µs/op", "Client CPU µs/op"]
    for call, label in CALLS.items():
        for name, case in cases.items():
            if name.startswith(f"processes/{call}/"):
                yield [label, name.rpartition("/")[2], *beside_etcd(case, RATE, P99, SERVER, CLIENT)]


def shared(cases: Cases) -> Rows:
    yield ["Call", "NodeNomad's client", "ops/s", "Ratio", "p50 ms", "p99 ms", "Server CPU µs/op"]
    for name, case in cases.items():
        _, call, client = name.split("/")
        yield [CALLS[call], CLIENTS[client], *beside_etcd(case, RATE, P50, P99, SERVER)]


def contention(cases: Cases) -> Rows:
    yield ["Transaction", "Commits/s", "Ratio", "p99 ms", "Runs per commit", "Failed calls"]
    for name, label in TRANSACTIONS.items():
        failed = " / ".join(f"{sum(run['failed calls'] or 0 for run in runs):,.0f}" for runs in cases[name].values())
        yield [label, *beside_etcd(cases[name], "commits/s", "p99, ms", "runs per commit"), failed]


def redis(cases: Cases) -> Rows:
    yield ["ops/s", *REDIS_SYSTEMS.values()]
    for name, label in COMMANDS.items():
        yield [label, *(number(median(cases[name].get(system, []), RATE)) for system in REDIS_SYSTEMS)]


def overload(cases: Cases) -> Rows:
    yield ["Light user's p99 ms, alone", "Under overload", "Heavy user's puts/s"]
    yield [number(median(cases["fairness"][NOMAD], name)) for name in ["light p99 ms, alone", "light p99 ms", RATE]]


def failover(cases: Cases) -> Rows:
    columns = [case[NOMAD] for case in cases.values()]
    yield ["Longest wait, ms", *(name.partition(",")[0] for name in cases)]
    for figure in columns[0][0]:
        if figure.endswith(", ms"):
            yield [figure.removesuffix(", ms"), *(f"{median(runs, figure):,.0f}" for runs in columns)]


# Each table has the name of its result file.
TABLES: list[Callable[[Cases], Rows]] = [growth, processes, shared, contention, redis, overload, failover]


def table(rows: Rows) -> str:
    header, *lines = (f"| {' | '.join(row)} |\n" for row in rows)
    return "".join([header, "|---" * (header.count("|") - 1) + "|\n", *lines])


def paragraph(*sentences: str) -> str:
    return textwrap.fill(" ".join(sentences), 124, break_on_hyphens=False) + "\n" if sentences else ""


def setups(results: Results) -> list[str]:
    described = (f"NodeNomad {one['version']} on {one['cores']} cores ({one['processor']})" for one in results.values())
    return sorted(set(described))


def setup(results: Results) -> Iterator[str]:
    if results:
        yield f"The figures are from {' and '.join(setups(results))}."
    if peers := sorted({" ".join(peer) for one in results.values() for peer in one["peers"].items()}, key=str.lower):
        yield f"The other systems are {', '.join(peers)}."


def headline(results: Results) -> Iterator[str]:
    if "growth" in results:
        runs = results["growth"]["cases"]["growth"][NOMAD]
        lowest, final = (median(runs, name) for name in ["lowest 20 s / control", "ops/s"])
        final /= median(runs, "ops/s of the control")
        yield f"When three nodes join three saturated ones with 2 GiB, the rate of puts dips to {lowest:.0%} of a control's,"
        yield f"and then reaches {final:.0%} within three minutes."
    if "processes" in results:
        ratios = list(map(ratio, results["processes"]["cases"].values()))
        yield "For 1 to 64 Go processes that make one call at a time,"
        yield f"NodeNomad handles {min(ratios):.1f} to {max(ratios):.1f} times the puts, gets and transactions of etcd."
    if "shared" in results:
        puts, gets = (ratio(results["shared"]["cases"][f"shared/{call}/native"]) for call in ["put", "get"])
        yield f"When 256 callers share one native client, it handles {puts:.1f} times the puts and {gets:.1f} times the"
        yield "linearizable gets that etcd serves to one Go client."


def regions(results: Results) -> dict[str, str]:
    texts = {rows.__name__: table(rows(results[rows.__name__]["cases"])) if rows.__name__ in results else "" for rows in TABLES}
    if texts["growth"]:
        texts["growth"] = f"![Puts per second while three nodes join three saturated nodes](images/{CHART.name})\n\n" + texts["growth"]
    return texts | {"setup": paragraph(*setup(results)), "headline": paragraph(*headline(results))}


def load() -> Results:
    return {path.stem: json.loads(path.read_text()) for path in sorted(RESULTS.glob("*.json"))}


def outdated(results: Results) -> dict[Path, str]:
    """The new content of each file that differs from the results."""
    texts = regions(results)

    def fill(region: re.Match[str]) -> str:
        start, name, end = region.groups()
        return start + (texts[name] and f"\n{texts[name]}\n") + end

    files = {page: REGION.sub(fill, page.read_text()) for page in PAGES}
    if "growth" in results:
        files[CHART] = chart(results["growth"]["timelines"])
    return {path: text for path, text in files.items() if not path.exists() or path.read_text() != text}


def write() -> None:
    for path, text in outdated(load()).items():
        path.write_text(text)


def check() -> None:
    results = load()
    if paths := outdated(results):
        sys.exit(f"the figures in {', '.join(path.name for path in paths)} differ from the result files; run benches/tables.py")
    if len(setups(results)) > 1:
        sys.exit(f"the result files mix {' and '.join(setups(results))}; run benches/publish.py for all of them")


if __name__ == "__main__":
    if sys.argv[1:] not in ([], ["--check"]):
        sys.exit("usage: benches/tables.py [--check]")
    check() if sys.argv[1:] else write()
