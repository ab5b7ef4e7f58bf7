#!/usr/bin/env python3
"""Measures how long Sentinel clients pause when their gateway is killed, cut off from its peers, or frozen.

All clients of `sentinel/` run at once against three nodes, in a network namespace of their own, which needs root. A client
prints its name and its `CLIENT ID` after each write, and the ID identifies its node. NOMAD is the path of the executable,
and PYTHON and JARS locate the client libraries.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from launcher import wait_until
from run import HERE, PASSWORD, TIMEOUT, Cluster, command_for

# A name that ends in "+timeout" has the settings that the manual gives for a frozen gateway.
CLIENTS = {
    "sentinel/java": ["lettuce", "lettuce-master-replica", "lettuce-master-replica+timeout", "jedis"],
    "sentinel/node.js": ["node-redis", "node-redis+timeout", "ioredis", "ioredis+timeout"],
    "sentinel/redis_py.py": ["redis-py", "redis-py+timeout"],
    "sentinel/go_redis": ["go-redis", "go-redis+timeout"],
}
# The manual does not promise that these leave a frozen gateway in time.
NEED_TIMEOUT = {"lettuce", "lettuce-master-replica", "node-redis", "ioredis", "redis-py", "go-redis"}
# The user has only the permissions that the manual lists.
USER, RULES = "sentinel", ["write:count:", "read:count:", "read:+", "read:-", "read:failover-end", "read:fix-slave-config"]
# The longest allowed pause with default settings and with timeouts, and how long a client is observed, in seconds.
PAUSE_MAX, PAUSE_MAX_WITH_TIMEOUTS, OBSERVED = 10, 15, 20
IDS_PER_NODE = 10**12


def ip(arguments):
    subprocess.run(["ip", *arguments.split()], check=True)


@contextlib.contextmanager
def fault(cluster, kind):
    """Applies a fault to n1, which is the master, and repairs it afterwards."""
    port = cluster.addresses["n1"]["quic"].rpartition(":")[2]
    rules = [f"priority 1 ipproto udp {end} {port} blackhole" for end in ("sport", "dport")]
    if kind == "killed":
        cluster.kill(["n1"])
        yield
        cluster.start_node("n1")
    elif kind == "frozen":
        cluster.running["n1"].send_signal(signal.SIGSTOP)
        yield
        cluster.running["n1"].send_signal(signal.SIGCONT)
    else:
        for rule in rules:
            ip(f"rule add {rule}")
        yield
        for rule in rules:
            ip(f"rule del {rule}")


def measure(cluster, commands, kind):
    """Returns the seconds from the fault to each client's first write through another node, if there is one."""
    names = [name for program in commands for name in CLIENTS[program]]
    on_master, elsewhere = set(), {}

    def read(child):
        for line in child.stdout:
            name, _, number = line.strip().partition(" ")
            if name in names and int(number) < IDS_PER_NODE:
                on_master.add(name)
            elif name in names:
                elsewhere.setdefault(name, time.monotonic())

    environment = dict(os.environ, GATEWAYS=",".join(cluster.gateways.values()), DOOMED=cluster.gateways["n1"])
    environment |= {"CA": str(cluster.ca), "NAME": USER, "PASSWORD": PASSWORD, "PYTHONPATH": str(HERE)}
    log = cluster.directory / "clients.log"
    with contextlib.ExitStack() as cleanup:
        errors = cleanup.enter_context(log.open("w"))
        for command in commands.values():
            child = subprocess.Popen(command, cwd=HERE, env=environment, stdout=subprocess.PIPE, stderr=errors, text=True)
            cleanup.callback(child.wait)
            cleanup.callback(child.kill)
            threading.Thread(target=read, args=[child], daemon=True).start()
        deadline = time.monotonic() + TIMEOUT
        while len(on_master) < len(names):
            assert time.monotonic() < deadline, f"{set(names) - on_master} did not reach n1:\n{log.read_text()[-4000:]}"
            time.sleep(0.1)
        elsewhere.clear()
        begin = time.monotonic()
        with fault(cluster, kind):
            while len(elsewhere) < len(names) and time.monotonic() < begin + OBSERVED:
                time.sleep(0.1)
            return {name: elsewhere[name] - begin if name in elsewhere else None for name in names}


def main():
    if os.geteuid() != 0 or not shutil.which("ip"):
        print("  --  failover.py: skipped: it needs root and iproute2")
        return 0
    nomad = os.environ.get("NOMAD", str(HERE.parents[1] / "target" / "debug" / "nomad"))
    with tempfile.TemporaryDirectory(prefix="nomad-clients-") as folder, Cluster(nomad, Path(folder)) as cluster:
        commands = {}
        for program in CLIENTS:
            command, missing = command_for(program, Path(folder))
            if missing:
                print(f"  --  {program}: skipped: {missing}")
            else:
                commands[program] = command
        os.unshare(os.CLONE_NEWNET)
        # The rules of a fault must precede the lookup of local addresses.
        for setup in ("link set lo up", "rule add priority 2 table local", "rule del priority 0"):
            ip(setup)
        cluster.start(3)
        cluster.command("role", "add", USER, *RULES)
        cluster.command("user", "add", USER, "--role", USER)
        cluster.command("user", "password", USER, stdin=PASSWORD + "\n")
        has_failed = False
        for kind in ("killed", "cut off", "frozen"):
            wait_until("replication", cluster.is_replicated, TIMEOUT)
            for name, pause in measure(cluster, commands, kind).items():
                limit = PAUSE_MAX_WITH_TIMEOUTS if name.endswith("+timeout") else PAUSE_MAX
                passed = (pause is not None and pause <= limit) or (kind == "frozen" and name in NEED_TIMEOUT)
                result = f"stays for more than {OBSERVED} s" if pause is None else f"resumes after {pause:.1f} s"
                print(f"  {'ok' if passed else 'FAILED'}  gateway {kind}: {name} {result}", flush=True)
                has_failed |= not passed
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
