"""Results, their JSON files, and their Markdown tables. Each ratio divides the last executable's median by another median."""

import dataclasses
import json
import math
import statistics
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

# The names of figures. Except for the first three, they are per operation.
RATE, P50, P99 = "ops/s", "p50 ms", "p99 ms"
SERVER, LEADER, CLIENT = "server µs", "leader µs", "client µs"
SWITCHES, SYSTEM_CALLS = "context switches", "system calls"
# The rows or bytes that one operation returned. Only the files have this figure, which shows that a case did its work.
RECEIVED = "received"
# These figures are derived from the others.
WALL, CPU = "wall µs", "CPU µs"

LARGE_FACTOR = 100
# The cost of a case is excessive if it grows this many times as fast as it should.
GROWTH_TOLERANCE = 2
GAPS_SHOWN = 15

type Figures = dict[str, float]
type Role = Literal["subject", "baseline", "peer"]


@dataclass(frozen=True)
class Scaling:
    # The size of the small input, or 0 if the feature has no input.
    small: int
    unit: str
    # Whether the operation uses only a fixed part of the input, such as one field of a hash.
    is_constant: bool = False


@dataclass
class Result:
    """The rounds of one case on one system with one size."""

    case: str
    system: str
    role: Role
    size: int
    scaling: Scaling | None
    rounds: list[Figures] = field(default_factory=list)
    status: Literal["ok", "absent", "failed"] = "ok"
    error: str = ""

    def median(self, name: str) -> float:
        """Returns NaN if the figure is missing."""
        rounds = [one | {WALL: 1e6 / one[RATE], CPU: one.get(SERVER, math.nan) + one.get(CLIENT, 0)} for one in self.rounds]
        return statistics.median(one.get(name, math.nan) for one in rounds) if rounds and self.status == "ok" else math.nan


def save(path: Path, results: list[Result], header: dict[str, object]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(header | {"results": list(map(dataclasses.asdict, results))}, ensure_ascii=False))


def load(paths: Iterable[Path]) -> list[Result]:
    """A case in a later file replaces that of an earlier file."""
    cases: dict[str, list[Result]] = {}
    for path in paths:
        items = json.loads(path.read_text())["results"]
        cases |= by_case(Result(**item | {"scaling": item["scaling"] and Scaling(**item["scaling"])}) for item in items)
    return [result for results in cases.values() for result in results]


def by_case(results: Iterable[Result]) -> dict[str, list[Result]]:
    cases: dict[str, list[Result]] = {}
    for result in results:
        cases.setdefault(result.case, []).append(result)
    return cases


def subjects(case: list[Result]) -> list[Result]:
    """The results of the last executable, starting with the small input."""
    return sorted((result for result in case if result.role == "subject"), key=lambda result: result.size)


def ratio(result: Result, other: Result, name: str) -> float:
    return result.median(name) / (other.median(name) or math.nan)


def comparisons(case: list[Result], role: Role) -> list[tuple[Result, Result]]:
    return [(own, other) for other in case if other.role == role for own in subjects(case) if own.size == other.size]


def number(value: float) -> str:
    return "" if math.isnan(value) else f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def pair(values: Iterable[float]) -> str:
    return " / ".join(filter(None, map(number, values)))


def label(result: Result) -> str:
    return f"{result.case}, {result.size:,} {result.scaling.unit}" if result.scaling and result.size else result.case


def table(title: str, header: Sequence[str], rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Omits the empty columns."""
    if rows:
        yield f"\n## {title}\n"
        used = [index for index in range(len(header)) if any(row[index] for row in rows)]
        yield from ("| " + " | ".join(row[index] for index in used) + " |" for row in [header, ["---"] * len(header), *rows])


def group_table(group: str, cases: list[list[Result]]) -> Iterator[str]:
    names = list(
        dict.fromkeys(name for case in cases for result in case for one in result.rounds for name in one if name != RECEIVED)
    )
    rows = []
    for case in cases:
        for result in case:
            cells = [number(result.median(name)) for name in names]
            own = subjects(case) if result.role != "subject" else []
            ratios = [pair(ratio(one, result, name) for one in own) for name in [RATE, SERVER, CLIENT, CPU]]
            rows.append(
                [result.case.partition("/")[2], result.system, "" if result.status == "ok" else result.status, *cells, *ratios]
            )
    return table(group, ["Case", "System", "Status", *names, "Rate ratio", "Server ratio", "Client ratio", "CPU ratio"], rows)


def feature_table(cases: list[list[Result]]) -> Iterator[str]:
    def compare(case: list[Result], role: Role) -> str:
        systems: dict[str, list[tuple[Result, Result]]] = {}
        for own, other in comparisons(case, role):
            systems.setdefault(other.system, []).append((own, other))
        cells = []
        for system, pairs in systems.items():
            cpu, wall = (pair(ratio(*both, name) for both in pairs) for name in [CPU, WALL])
            cells.append(f"{system}: {f'{cpu}; {wall}' if cpu else pairs[-1][1].status}")
        return ", ".join(cells)

    rows = []
    for case in cases:
        own = subjects(case)
        small, large = own[0], own[-1]
        sizes = f"{small.size:,} / {large.size:,} {small.scaling.unit}" if small.scaling and small.size else ""
        status = ", ".join(dict.fromkeys(result.status for result in own if result.status != "ok"))
        cells = [pair(result.median(name) for result in own) for name in [WALL, SERVER, CLIENT, SYSTEM_CALLS]]
        growth = "; ".join(number(ratio(large, small, name)) for name in [CPU, WALL]) if small.size and not status else ""
        others = ["", ""] if status else [compare(case, "baseline"), compare(case, "peer")]
        rows.append([small.case.partition("/")[2], sizes, status, *cells, growth, *others])
    header = ["Case", "Input", "Status", WALL, SERVER, CLIENT, SYSTEM_CALLS]
    return table("features", [*header, "Growth: CPU; wall", "To the baseline: CPU; wall", "To the peer: CPU; wall"], rows)


def worst(
    title: str, header: Sequence[str], gaps: Iterable[tuple[float, list[str]]], above: float, limit: int | None = GAPS_SHOWN
) -> Iterator[str]:
    shown = sorted((gap for gap in gaps if gap[0] > above), reverse=True)[:limit]
    return (
        table(title, header, [[*cells, number(factor)] for factor, cells in shown]) if shown else iter([f"\n## {title}\n\nNone."])
    )


def growths(cases: list[list[Result]], is_constant: bool) -> Iterator[tuple[float, list[str]]]:
    for small, *_, large in (own for own in map(subjects, cases) if len(own) > 1):
        if small.scaling and small.scaling.is_constant == is_constant:
            cpu, wall = (ratio(large, small, name) for name in [CPU, WALL])
            # The wall time of one short turn often doubles because of noise.
            yield cpu if is_constant else max(cpu, wall), [label(large), number(cpu), number(wall)]


def system_gaps(cases: list[list[Result]], role: Role) -> Iterator[tuple[float, list[str]]]:
    for own, other in (both for case in cases for both in comparisons(case, role)):
        costs = pair([own.median(CPU), other.median(CPU)])
        yield ratio(own, other, CPU), [label(own), other.system, costs, number(ratio(own, other, WALL))]


def interface_gaps(cases: list[list[Result]], per_unit: bool) -> Iterator[tuple[float, list[str]]]:
    """Compares the CPU time of each further unit of input, or that of a call with the small input."""
    features: dict[str, list[tuple[float, str]]] = {}
    factor = 1000 if per_unit else 1
    for own in map(subjects, cases):
        feature, _, interface = own[0].case.rpartition("/")
        small, large = own[0].median(CPU), own[-1].median(CPU)
        # A smaller difference between the sizes could be noise. The start of a process dominates a small command.
        if per_unit and large > 1.5 * small and own[0].scaling and not own[0].scaling.is_constant:
            features.setdefault(feature, []).append(((large - small) / (own[-1].size - own[0].size), interface))
        elif not per_unit and small > 0 and interface != "cli":
            features.setdefault(feature, []).append((small, interface))
    for feature, costs in features.items():
        lowest, cheapest = min(costs)
        yield from (
            (cost / lowest, [f"{feature}/{interface}", cheapest, pair([cost * factor, lowest * factor])])
            for cost, interface in costs
        )


def markdown(results: list[Result]) -> Iterator[str]:
    cases = [case for case in by_case(results).values() if subjects(case)]
    yield "Figures are medians per operation. CPU time is that of the servers and the client. A ratio divides the figure of the"
    yield "last executable by that of another system. In `features`, a pair such as `2 / 9` has the small and the large input."
    for group in dict.fromkeys(case[0].case.partition("/")[0] for case in cases):
        own = [case for case in cases if case[0].case.partition("/")[0] == group]
        yield from feature_table(own) if own[0][0].scaling else group_table(group, own)
    failures = [
        [label(result), result.system, " ".join(result.error.split())[:300]] for result in results if result.status == "failed"
    ]
    yield from table("Failures", ["Case", "System", "Error"], failures)
    if features := [case for case in cases if case[0].scaling]:
        header = ["Case", "CPU", "Wall", "Growth"]
        limit = GROWTH_TOLERANCE * LARGE_FACTOR
        yield from worst("Costs that grow more than twice as fast as the input", header, growths(features, False), limit, None)
        yield from worst(
            "Costs that should be constant, but more than double", header, growths(features, True), GROWTH_TOLERANCE, None
        )
        for title, per_unit in [("per unit of input", True), ("per small call", False)]:
            header, gaps = ["Case", "Cheapest", "CPU ns" if per_unit else CPU, "Ratio"], interface_gaps(features, per_unit)
            yield from worst(f"Worst gaps to the cheapest interface, {title}", header, gaps, 1)
    roles: list[Role] = ["baseline", "peer"]
    for role in (role for role in roles if any(result.role == role for result in results)):
        yield from worst(
            f"Worst gaps to the {role}", ["Case", "System", CPU, "Wall ratio", "CPU ratio"], system_gaps(cases, role), 1
        )
