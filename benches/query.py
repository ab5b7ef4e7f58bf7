#!/usr/bin/env python3
"""Measures a filtered aggregate in `nomad query`, beside DuckDB on the same JSON lines.

    pip install duckdb
    benches/query.py target/release/nomad [ROWS]

It starts one node in a temporary directory, and measures at ROWS (default 1,000,000) and at ten times as many. Rows per
CPU second count the processor time of the node and of the client, or of DuckDB. It needs Linux.
"""

import json
import os
import random
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import duckdb

QUERY = "SELECT city, count(*) AS n, sum(age) AS years FROM {} WHERE age > 25 GROUP BY city ORDER BY city"
RUNS = 5


def append_rows(path: Path, numbers: range) -> str:
    """Appends documents to `path`, and returns the path of a batch file with the same documents."""
    generator, batch = random.Random(numbers.start), path.with_suffix(".batch")
    with path.open("a") as documents, batch.open("w") as puts:
        for n in numbers:
            city, age = f"city {generator.randrange(100)}", generator.randrange(18, 80)
            document = json.dumps({"name": f"user {n}", "email": f"u{n}@example.com", "age": age, "city": city})
            print(document, file=documents)
            print(json.dumps({"key": f"/user/{n:09}", "value": document}), file=puts)
    return str(batch)


def cpu_seconds(node: int) -> float:
    """The processor time so far of this process, of its finished children, and of the node."""
    user, system = Path(f"/proc/{node}/stat").read_text().rpartition(")")[2].split()[11:13]
    usages = map(resource.getrusage, [resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN])
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK") + sum(it.ru_utime + it.ru_stime for it in usages)


def measure(name: str, rows: int, node: int, run: Callable[[], list[tuple[object, ...]]]) -> list[tuple[object, ...]]:
    result, seconds, cpu_before = run(), [], cpu_seconds(node)
    for _ in range(RUNS):
        start = time.perf_counter()
        run()
        seconds.append(time.perf_counter() - start)
    per_cpu_second = rows * RUNS / (cpu_seconds(node) - cpu_before)
    print(f"{name:8} {rows:>12,} rows {statistics.median(seconds):8.3f} s {per_cpu_second:>12,.0f} rows per CPU second")
    return result


def main(nomad: str, rows: int, directory: Path) -> None:
    serve = [nomad, "serve", "--bootstrap", "--data", str(directory / "node"), "--listen", "127.0.0.1:0"]
    serve += ["--no-context", "--memory", "1GiB"]
    client = [nomad, "-c", str(directory / "node/admin.toml")]
    documents, loaded = directory / "users.jsonl", 0

    def ours() -> list[tuple[object, ...]]:
        lines = subprocess.check_output([*client, "query", QUERY.format("'/user/'")]).splitlines()
        return [tuple(json.loads(line).values()) for line in lines]

    def theirs() -> list[tuple[object, ...]]:
        return duckdb.sql(QUERY.format(f"read_ndjson('{documents}')")).fetchall()

    log = directory / "node.log"
    with log.open("w") as output, subprocess.Popen(serve, stdout=output, stderr=output) as node:
        try:
            while "ready: node " not in log.read_text():
                assert node.poll() is None, log.read_text()
                time.sleep(0.1)
            for total in (rows, 10 * rows):
                batch, loaded = append_rows(documents, range(loaded, total)), total
                subprocess.run([*client, "-q", "kv", "batch", batch], check=True, stdout=subprocess.DEVNULL)
                result = measure("nomad", total, node.pid, ours)
                assert result == measure("DuckDB", total, node.pid, theirs), "the results differ"
                status = dict(line.split(":", 1) for line in Path(f"/proc/{node.pid}/status").read_text().splitlines())
                print(f"memory of the node: {int(status['RssAnon'].split()[0]) >> 10} MiB")
        finally:
            node.terminate()


if __name__ == "__main__":
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory() as temporary:
        main(sys.argv[1], int(sys.argv[2]) if len(sys.argv) == 3 else 1_000_000, Path(temporary))
