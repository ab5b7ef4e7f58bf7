#!/usr/bin/env python3
"""Measures the time and the peak memory of a restore from a backup, with N and with 10 N keys.

    benches/restore.py --nomad path/to/baseline --nomad target/release/nomad

The first executable creates the backups. The executables take turns at restoring them into a new node. A restore holds
whole chunks of 32 MiB, so its memory can level off only above several chunks. Needs Linux, and TMPDIR on a real disk.
"""

import argparse
import contextlib
import functools
import os
import signal
import subprocess
import sys
import tempfile
import time

from local_cluster import start_cluster
from storage import Figures, Run, compare, peak_memory_mib

MEMORY = "512MiB"


def restore(nomad: str, backup: str, stack: contextlib.ExitStack) -> Figures:
    cluster = start_cluster(stack, nomad, 1, memory=MEMORY)
    os.sync()
    start = time.monotonic()
    client = stack.enter_context(subprocess.Popen(cluster.command("--yes", "restore", backup), stdout=subprocess.DEVNULL))
    stack.callback(client.kill)
    _, status, usage = os.wait4(client.pid, 0)
    if status != 0:
        sys.exit(f"the restore with {nomad} has failed")
    return {
        "seconds": time.monotonic() - start,
        "client CPU seconds": usage.ru_utime + usage.ru_stime,
        "node CPU seconds": cluster.cpu_seconds(),
        "client peak MiB": usage.ru_maxrss / 1024,
        "node peak MiB": peak_memory_mib(cluster.pids[0]),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nomad", action="append", required=True, help="the executable to measure; can be repeated")
    parser.add_argument("--keys", type=int, default=100_000, help="N; each value has 256 B [default: 100000]")
    parser.add_argument("--rounds", type=int, default=3, help="[default: 3]")
    options = parser.parse_args()
    if min(options.keys, options.rounds) <= 0:
        parser.error("--keys and --rounds must be positive")
    # Ends the servers, as ctrl-C does.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    for keys in [options.keys, 10 * options.keys]:
        with tempfile.TemporaryDirectory() as backup:
            with contextlib.ExitStack() as stack:
                source = start_cluster(stack, options.nomad[0], 1, memory=MEMORY)
                source.run("bench", "get", "--load-only", "--half-random", "--keys", keys)
                source.run("backup", "now", backup)
            runs: dict[str, Run] = {nomad: functools.partial(restore, nomad, backup) for nomad in options.nomad}
            compare(f"{keys:,} keys", runs, options.rounds)


if __name__ == "__main__":
    main()
