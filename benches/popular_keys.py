#!/usr/bin/env python3
"""Measures transaction functions on popular keys, against etcd's `concurrency.STM`.

    cargo build --release --package nodenomad
    benches/popular_keys.py --nomad path/to/baseline --nomad target/release/nomad --etcd PATH

| workload | each transaction |
|---|---|
| alone | reads and decrements a stock, and puts a new order; one caller |
| stock | the same, with all callers on one stock |
| uncontended | the same, with a stock for each caller |
| transfer | moves money between two shards; each account is one of 5,000, with a Zipfian skew of 0.99 |
| addition | decrements the stock with a bound and without a read, and puts an order; only the last executable |
| sell-out | the same, with a stock of 1,000 |

Each system has three nodes, and the runs alternate. The callers are spread over four processes of the program in
`contenders/transactions`, without TLS. A run fails if its stock disagrees with its commits, or has passed its bound.

The servers run under TMPDIR, which must be on a real disk. Needs Linux and Go.
"""

import argparse
import contextlib
import functools
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from failover import NODES, Etcd
from local_cluster import LOOPBACK, Cluster, start_cluster
from rounds import Figures, Rounds, Run, add_output_option, compare, save

SOURCE = Path(__file__).resolve().parent / "contenders"
WORKLOADS = ["alone", "stock", "uncontended", "transfer", "addition", "sell-out"]
PROCESSES = 4
WARM_UP_SECONDS = 2
SMALL_STOCK = 1000


def measure(
    command: list[str], cluster: Cluster | None, workload: str, options: argparse.Namespace, _: contextlib.ExitStack
) -> Figures:
    processes, callers = (1, 1) if workload == "alone" else (PROCESSES, options.callers // PROCESSES)
    kind = {"alone": "stock", "sell-out": "addition"}.get(workload, workload)
    name, start_ms = os.urandom(4).hex(), int((time.time() + WARM_UP_SECONDS) * 1000)
    command = [*command, f"-workload={kind}", f"-name={name}", f"-callers={callers}", f"-start={start_ms}"]
    command += [f"-duration={options.seconds}s"] + [f"-stock={SMALL_STOCK}"] * (workload == "sell-out")
    running = [subprocess.Popen(command, stdout=subprocess.PIPE) for _ in range(processes)]
    counts = [json.loads(process.communicate()[0]) for process in running]
    total = {count: sum(part[count] for part in counts) for count in ["runs", "commits", "sold_out", "failures"]}
    if cluster and kind in ["stock", "addition"]:
        sold = -int(subprocess.check_output(cluster.command("kv", "get", f"a/{name}/stock", "--output=raw")))
        is_oversold = workload == "sell-out" and sold > SMALL_STOCK
        if is_oversold or not total["commits"] <= sold <= total["commits"] + total["failures"]:
            sys.exit(f"{workload}: the stock has fallen by {sold}, after {total}")
    if workload == "sell-out":
        return {"sold": total["commits"], "refused": total["sold_out"], "failed calls": total["failures"]}
    latencies = sorted(latency for part in counts for latency in part["latencies_ms"])
    return {
        "commits/s": len(latencies) / options.seconds,
        "runs per commit": total["runs"] / len(latencies),
        "mean, ms": statistics.mean(latencies),
        "p99, ms": latencies[len(latencies) * 99 // 100],
        "failed calls": total["failures"],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nomad", action="append", help="the executable to measure; can be repeated [env: NOMAD]")
    parser.add_argument("--etcd", help="etcd's executable; without it, etcd is not measured")
    parser.add_argument("--workload", action="append", choices=WORKLOADS, help="can be repeated [default: all]")
    parser.add_argument("--callers", type=int, default=64, help="[default: 64]")
    parser.add_argument("--seconds", type=float, default=10, help="the duration of each run [default: 10]")
    parser.add_argument("--rounds", type=int, default=3, help="[default: 3]")
    add_output_option(parser)
    options = parser.parse_args()
    executables = options.nomad or [os.environ.get("NOMAD") or parser.error("pass --nomad, or set NOMAD")]
    if min(options.callers, options.seconds, options.rounds) <= 0 or options.callers % PROCESSES:
        parser.error(f"--seconds and --rounds must be positive, and --callers a positive multiple of {PROCESSES}")
    # Ends the servers, as ctrl-C does.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with contextlib.ExitStack() as stack:
        program = f"{stack.enter_context(tempfile.TemporaryDirectory())}/transactions"
        subprocess.run(["go", "build", "-C", SOURCE, "-o", program, "./transactions"], check=True)
        systems: dict[str, tuple[list[str], Cluster | None]] = {}
        for nomad in executables:
            cluster = start_cluster(stack, nomad, NODES, "--split-at", "m", memory="1GiB")
            systems[nomad] = [program, f"-context={cluster.plaintext_context()}"], cluster
        if options.etcd:
            etcd = Etcd(stack, options.etcd, LOOPBACK)
            # Only the leader: a follower can refuse the second read of a transaction, for a revision that it lacks.
            systems[etcd.name] = [program, f"-etcd={etcd.clients[etcd.leader()]}"], None
        cases: dict[str, Rounds] = {}
        for workload in options.workload or WORKLOADS:
            names = executables[-1:] if workload in ["addition", "sell-out"] else list(systems)
            runs: dict[str, Run] = {
                name: functools.partial(measure, *systems[name], workload, options) for name in names
            }
            cases[workload] = compare(workload, runs, options.rounds)
    save(options.output, cases)


if __name__ == "__main__":
    main()
