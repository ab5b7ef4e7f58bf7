#!/usr/bin/env python3
"""Compares the nodes' CPU time per operation between executables, in alternating runs. The first is the baseline.

    cargo build --release --package nodenomad
    benches/request_path.py --nomad path/to/release --sdk REVISION --nomad target/release/nomad [ROW ...]

benches/README.md describes the method. An executable can be a script that ends with `exec`. The nodes run under TMPDIR,
which must be on a real disk. Needs Linux, Go and `redis-benchmark`, and root to count system calls.
"""

import argparse
import contextlib
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import request_loads as loads
from cpu_profile import cpu_profile
from local_cluster import Cluster
from request_loads import CLIENTS, CPU, MANY_SHARDS, ONE_NODE, ONE_SHARD, PINNED, RATE, Build, Figures, Run, Shape
from system_calls import counting_system_calls

REPOSITORY = Path(__file__).resolve().parent.parent
LOAD_PACKAGE = Path("sdk/go/internal/load")
# A cluster is idle if it uses less than this share of one processor during a sample.
IDLE_SHARE = 0.1
IDLE_SAMPLE_S = 0.25
IDLE_TIMEOUT_S = 5


@dataclass(frozen=True)
class Row:
    load: Callable[[Run], Figures]
    # The clusters that must be running, and the programs that must be on the path.
    shapes: tuple[Shape, ...] = (ONE_SHARD,)
    tool: str | None = None
    is_default: bool = True


def titled(title: str, load: Callable[[Run], dict[str, float]]) -> Callable[[Run], Figures]:
    return lambda run: {title: load(run)}


def native(title: str, workload: str, clients: int, shape: Shape, is_default: bool = True) -> Row:
    return Row(titled(title, partial(loads.native, workload, clients, shape)), (shape,), is_default=is_default)


# The rows run in this order. Those with many shards come first, so that their clusters can stop early.
ROWS = {
    "put-64-shards": native("put, 256 clients, 64 shards", "put", CLIENTS, MANY_SHARDS),
    "put-1-client": native("put, 1 client", "put", 1, ONE_SHARD),
    "get": native("get, 256 clients", "get", CLIENTS, ONE_SHARD),
    "put": native("put, 256 clients", "put", CLIENTS, ONE_SHARD),
    "redis-get": Row(titled("Redis GET", partial(loads.redis, "get")), tool="redis-benchmark"),
    "redis-set": Row(titled("Redis SET", partial(loads.redis, "set")), tool="redis-benchmark"),
    "rest-put": Row(titled("REST put", partial(loads.http, "rest-put")), tool="go"),
    "grpc-put": Row(titled("unary gRPC put", partial(loads.http, "grpc-put")), tool="go"),
    "sdk-put": Row(titled("put through the Go SDK", partial(loads.http, "sdk-put")), tool="go"),
    "vertex-get": Row(titled("vertex get over REST", loads.vertex_get), tool="go"),
    "graph": Row(loads.single_graph_operations),
    "get-1-node": native("get, 256 clients, one node", "get", CLIENTS, ONE_NODE, is_default=False),
    "leader": Row(titled("the leader with 1 and 3 replicas", loads.leader_cost), (ONE_NODE, ONE_SHARD), is_default=False),
    "fairness": Row(titled("p99 of a light user, ms", loads.fairness), (PINNED,), is_default=False),
    "graph-batches": Row(loads.batched_graph_writes, (), is_default=False),
}


def build_load(program: Path, revision: str | None) -> None:
    """Builds the load generator of the working tree with the Go SDK of a revision, or with that of the working tree."""
    root = REPOSITORY
    if revision:
        root = program.with_suffix(".sources")
        shutil.copytree(REPOSITORY / LOAD_PACKAGE, root / LOAD_PACKAGE)
        archive = subprocess.check_output(["git", "-C", REPOSITORY, "archive", revision, "sdk/go"])
        subprocess.run(["tar", "--extract", "--directory", root, "--exclude", LOAD_PACKAGE], input=archive, check=True)
    # With -trimpath, Go's cache also serves a revision in a new temporary folder.
    subprocess.run(["go", "build", "-C", root / LOAD_PACKAGE, "-trimpath", "-buildvcs=false", "-o", program, "."], check=True)


def can_count_system_calls() -> bool:
    try:
        with counting_system_calls([os.getpid()]):
            return True
    except OSError as error:
        print(f"System calls are not counted, because the tracepoint is unavailable: {error}")
        return False


def start_clusters(stack: contextlib.ExitStack, builds: list[Build], shapes: set[Shape]) -> dict[Shape, contextlib.ExitStack]:
    """Starts all clusters in parallel. Returns the stack that stops those of each shape."""
    stacks = {shape: stack.enter_context(contextlib.ExitStack()) for shape in shapes}

    def start(build: Build, shape: Shape, own_stack: contextlib.ExitStack) -> None:
        build.clusters[shape] = loads.start(own_stack, build.nomad, shape)

    cases = [(build, shape, stacks[shape].enter_context(contextlib.ExitStack())) for build in builds for shape in shapes]
    with ThreadPoolExecutor(max(1, len(cases))) as pool:
        list(pool.map(lambda case: start(*case), cases))
    return stacks


def wait_until_idle(clusters: list[Cluster]) -> None:
    """Waits for the flushes and compactions of the previous run, which would slow down the next one."""
    deadline = time.monotonic() + IDLE_TIMEOUT_S
    while clusters and time.monotonic() < deadline:
        before = [cluster.cpu_seconds() for cluster in clusters]
        time.sleep(IDLE_SAMPLE_S)
        if all(cluster.cpu_seconds() - used < IDLE_SHARE * IDLE_SAMPLE_S for cluster, used in zip(clusters, before)):
            return


def run_rounds(row: Row, builds: list[Build], options: argparse.Namespace, can_count: bool) -> list[list[Figures]]:
    """Returns the figures by build and then by round."""
    results: list[list[Figures]] = [[] for _ in builds]
    cases = list(zip(builds, results))
    for number in range(options.rounds):
        # Each round starts with another build, so that none always runs during the background work of the same other.
        first = number % len(cases)
        for build, figures in cases[first:] + cases[:first]:
            for shape in row.shapes:
                loads.place_leaders(build.clusters[shape])
            wait_until_idle([other.clusters[shape] for other in builds for shape in row.shapes])
            # Counting costs the nodes a little time, which must not shift the medians.
            figures.append(row.load(Run(build, options.seconds, can_count and number == options.rounds - 1)))
    return results


def format_value(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def print_table(title: str, names: list[str], results: list[list[dict[str, float]]]) -> None:
    """Prints the medians of each build. A ratio divides two medians, and its range is that of the single rounds."""
    columns = [["", *names]]
    for column in results[0][-1]:
        values = [[figures[column] for figures in rounds if column in figures] for rounds in results]
        medians = list(map(statistics.median, values))
        columns.append([column, *map(format_value, medians)])
        if column in (CPU, RATE) and len(names) > 1:
            columns.append(["ratio", "", *(f"{median / medians[0]:.2f}" for median in medians[1:])])
        if column == CPU and len(names) > 1:
            ratios = [[value / base for value, base in zip(own, values[0])] for own in values[1:]]
            columns.append(["range", "", *(f"{min(own):.2f}-{max(own):.2f}" for own in ratios)])
    widths = [max(7, *map(len, column)) for column in columns]
    print(f"\n{title}")
    for name, *cells in zip(*columns):
        print(f"  {name:{widths[0]}}", *(cell.rjust(width + 1) for cell, width in zip(cells, widths[1:])), flush=True)


def parse_options() -> argparse.Namespace:
    defaults = [name for name, row in ROWS.items() if row.is_default]
    others = [name for name in ROWS if name not in defaults]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nomad", action="append", required=True, help="an executable; repeat it for each one")
    parser.add_argument(
        "--sdk",
        action="append",
        default=[],
        metavar="REVISION",
        help="the git revision of the first executable's Go SDK; repeat it for the next ones [default: the working tree]",
    )
    parser.add_argument("--rounds", type=int, default=7, help="[default: 7]")
    parser.add_argument("--seconds", type=float, default=3, help="the duration of each run [default: 3]")
    parser.add_argument("--profile", action="store_true", help="profile one more run of the last executable with `perf`")
    rows_help = f"`all`, or some of the default rows ({', '.join(defaults)}) and the others ({', '.join(others)})"
    parser.add_argument("rows", nargs="*", metavar="ROW", help=rows_help)
    options = parser.parse_intermixed_args()
    if unknown := set(options.rows) - {*ROWS, "all"}:
        parser.error(f"unknown rows: {', '.join(sorted(unknown))}")
    options.rows = [name for name in ROWS if name in (options.rows or defaults) or "all" in options.rows]
    if min(options.rounds, options.seconds) <= 0:
        parser.error("--rounds and --seconds must be positive")
    if len(options.sdk) > len(options.nomad):
        parser.error("--sdk appears more often than --nomad")
    for program in [*options.nomad, *(ROWS[name].tool for name in options.rows)]:
        if program and not shutil.which(program):
            parser.error(f"{program} is neither an executable file nor on the path")
    return options


def prepare_builds(folder: Path, options: argparse.Namespace) -> list[Build]:
    shared_load = folder / "load"
    builds = [Build(nomad, shared_load, shared_load) for nomad in options.nomad]
    if any(ROWS[name].tool == "go" for name in options.rows):
        build_load(shared_load, None)
    if "sdk-put" in options.rows:
        for number, (build, revision) in enumerate(zip(builds, options.sdk)):
            build.sdk_load = folder / f"load-{number}"
            build_load(build.sdk_load, revision)
        print("Go SDKs:", ", ".join(options.sdk + ["working tree"] * (len(builds) - len(options.sdk))))
    return builds


def main() -> None:
    options = parse_options()
    rows = [ROWS[name] for name in options.rows]
    names = [Path(nomad).name for nomad in options.nomad]
    if len(set(names)) < len(names):
        names = options.nomad
    # Ends the nodes, as ctrl-C does.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with contextlib.ExitStack() as stack:
        builds = prepare_builds(Path(stack.enter_context(tempfile.TemporaryDirectory())), options)
        can_count = can_count_system_calls()
        print(f"Rounds: {options.rounds}. Seconds per run: {options.seconds:g}. Baseline: {names[0]}.", flush=True)
        stacks = start_clusters(stack, builds, {shape for row in rows for shape in row.shapes})
        for number, row in enumerate(rows):
            results = run_rounds(row, builds, options, can_count)
            for title in results[0][0]:
                print_table(title, names, [[figures[title] for figures in rounds] for rounds in results])
            if options.profile and row.shapes:
                with cpu_profile([pid for shape in row.shapes for pid in builds[-1].clusters[shape].pids]):
                    row.load(Run(builds[-1], options.seconds, counts_system_calls=False))
            for shape in set(row.shapes).difference(*(later.shapes for later in rows[number + 1 :])):
                stacks[shape].close()


if __name__ == "__main__":
    main()
