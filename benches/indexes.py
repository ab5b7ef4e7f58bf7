#!/usr/bin/env python3
"""Measures "the latest 20 orders of one customer" over REST, with 10,000 rows and with a million.

    benches/indexes.py target/release/nomad [ROWS]

It starts one node in a temporary directory. There are always 100 customers, so their orders grow with the table. It
fails if the query reads more than 40 rows, or if ROWS (default 1,000,000) rows more than double its median time.
"""

import contextlib
import http.client
import json
import statistics
import subprocess
import sys
import time
from typing import Any

from local_cluster import Cluster, start_cluster

SCHEMA = {
    "title": "order",
    "x-prefix": "/order/",
    "properties": {"customer": {"type": "integer"}, "created": {"type": "integer"}},
    "x-indexes": [{"fields": ["customer", "created"]}],
}
QUERY = "SELECT created, total FROM '/order/' WHERE customer = {} ORDER BY created DESC LIMIT 20"
CUSTOMERS = 100
SMALL_ROWS = 10_000
RUNS = 1000


def load(cluster: Cluster, numbers: range) -> None:
    path = cluster.folder / "orders.jsonl"
    with path.open("w") as puts:
        for n in numbers:
            order = json.dumps({"customer": n % CUSTOMERS, "created": n, "total": n % 997})
            # As with random IDs, the keys are not in the order of time.
            print(json.dumps({"key": f"/order/{n * 2654435761 % 2**32:010}", "value": order}), file=puts)
    subprocess.run(cluster.command("kv", "batch", path), check=True, stdout=subprocess.DEVNULL)


def measure(cluster: Cluster, token: str, rows: int) -> tuple[float, int]:
    """Returns the median time in milliseconds, and the most rows that a query has read."""
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    durations: list[float] = []
    with contextlib.closing(http.client.HTTPConnection(cluster.http_address(0))) as connection:
        for run in range(RUNS):
            customer = run % CUSTOMERS
            started = time.perf_counter()
            connection.request("POST", "/v1/query", json.dumps({"query": QUERY.format(customer)}), headers)
            result: Any = json.load(connection.getresponse())
            durations.append((time.perf_counter() - started) * 1000)
            latest = list(reversed(range(customer, rows, CUSTOMERS)[-20:]))
            assert [row[0] for row in result["rows"]] == latest, result
    read_rows = max(cluster.run("query", QUERY.format(customer))["read_rows"] for customer in range(10))
    median = statistics.median(durations)
    p99 = sorted(durations)[RUNS * 99 // 100]
    print(f"{rows:>12,} rows: {read_rows} rows read, median {median:.2f} ms, p99 {p99:.2f} ms")
    return median, read_rows


def main(nomad: str, rows: int) -> None:
    with contextlib.ExitStack() as stack:
        cluster = start_cluster(stack, nomad, 1, memory="1GiB")
        token = cluster.run("user", "token", "admin")["token"]
        subprocess.run(cluster.command("schema", "apply", "-"), input=json.dumps(SCHEMA), text=True, check=True)
        load(cluster, range(SMALL_ROWS))
        small_ms, small_read = measure(cluster, token, SMALL_ROWS)
        load(cluster, range(SMALL_ROWS, rows))
        large_ms, large_read = measure(cluster, token, rows)
    print(f"the larger table takes {large_ms / small_ms:.2f} times as long")
    if max(small_read, large_read) > 40 or large_ms > 2 * small_ms:
        sys.exit("the cost of the query grows with the table")


if __name__ == "__main__":
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    main(sys.argv[1], int(sys.argv[2]) if len(sys.argv) == 3 else 1_000_000)
