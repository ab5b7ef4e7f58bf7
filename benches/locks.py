#!/usr/bin/env python3
"""Measures the hand-overs per second and the fairness of one contended lock, against etcd.

    cargo build --release --package nodenomad
    benches/locks.py --nomad target/release/nomad --etcd PATH

Both systems have three nodes with default settings, and their runs alternate. The program in `contenders/` gives each
contender its own client, without TLS: the Go SDK, or etcd's package `concurrency`. A contender releases the lock at
once and queues again, so a fair lock serves all others exactly once during each wait. The program fails if two
contenders hold the lock at once.

The servers run under TMPDIR, which must be on a real disk. Needs Linux and Go.
"""

import argparse
import contextlib
import functools
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from failover import NODES, Etcd
from local_cluster import LOOPBACK, start_cluster
from storage import Figures, Run, compare

CONTENDERS = Path(__file__).resolve().parent / "contenders"


def contend(command: list[str], _: contextlib.ExitStack) -> Figures:
    return dict(json.loads(subprocess.check_output(command)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nomad", action="append", help="the executable to measure; can be repeated [env: NOMAD]")
    parser.add_argument("--etcd", default="etcd", help="etcd's executable")
    parser.add_argument("--contenders", type=int, default=100, help="[default: 100]")
    parser.add_argument("--seconds", type=float, default=10, help="the duration of each run [default: 10]")
    parser.add_argument("--rounds", type=int, default=3, help="[default: 3]")
    options = parser.parse_args()
    executables = options.nomad or [os.environ.get("NOMAD") or parser.error("pass --nomad, or set NOMAD")]
    etcd_program = shutil.which(options.etcd) or parser.error(f"{options.etcd} is not on the path")
    if min(options.contenders, options.seconds, options.rounds) <= 0:
        parser.error("--contenders, --seconds and --rounds must be positive")
    # Ends the servers, as ctrl-C does.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with contextlib.ExitStack() as stack:
        program = f"{stack.enter_context(tempfile.TemporaryDirectory())}/contenders"
        subprocess.run(["go", "build", "-C", CONTENDERS, "-o", program, "."], check=True)
        command = [program, f"-contenders={options.contenders}", f"-duration={options.seconds}s"]
        etcd = Etcd(stack, etcd_program, LOOPBACK)
        etcd.leader()
        runs: dict[str, Run] = {etcd.name: functools.partial(contend, [*command, f"-etcd={','.join(etcd.clients)}"])}
        for nomad in executables:
            context = start_cluster(stack, nomad, NODES, memory="1GiB").plaintext_context()
            runs[nomad] = functools.partial(contend, [*command, f"-context={context}"])
        compare(f"{options.contenders} contenders", runs, options.rounds)


if __name__ == "__main__":
    main()
