#!/usr/bin/env python3
"""Measures how long writers wait after their shard's leader fails, against etcd.

    cargo build --release --package nodenomad
    benches/failover.py --nomad OLD --nomad target/release/nomad [--etcd PATH]

One of three nodes, the victim, leads the written shard, gets a signal, and is restarted between trials. A survivor leads a
second shard and the meta shard. All writers run concurrently on their own keys, each with one request in progress. A
native writer's wait is its highest latency including retries, which can understate the wait if an operation has failed.
For the others, it is the longest time between two acknowledgments. Redis clients connect to the survivor. etcd has its
default settings, and is written through a follower's HTTP gateway with a timeout of 100 ms per attempt.
`--signal none` shows the waits that the machine causes without a failure.

The servers run under TMPDIR, which must be on a real disk. Needs Linux. Network namespaces need root and iproute2. The
Python SDK's writers need its dependencies (`pip install ./sdk/python`). A missing etcd or SDK is left out.
"""

import argparse
import contextlib
import dataclasses
import functools
import http.client
import importlib
import importlib.util
import json
import multiprocessing
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import launcher
from launcher import free_port
from local_cluster import LOOPBACK, Cluster, Network, running, start_cluster
from namespaces import enter_namespaces
from rounds import Figures, Rounds, Run, add_output_option, compare, save

SDK = Path(__file__).resolve().parent.parent / "sdk" / "python" / "src"
NODES = 3
# Indexes of nodes. The victim leads shard 1, and the survivor leads shard 2 and the meta shard.
SURVIVOR, VICTIM = 0, 2
# Keys under `a/` are in shard 1, and keys under `z/` in shard 2. The accounts of `nomad bench bank` are in both.
SPLIT_AT = "bank/m"
# Signal 0 has no effect, so its trials show the waits that the machine itself causes.
SIGNALS = {"SIGKILL": signal.SIGKILL, "SIGSTOP": signal.SIGSTOP, "SIGTERM": signal.SIGTERM, "none": 0}
# How long all writers run before the signal, and at least after it.
BEFORE_SECONDS, AFTER_SECONDS = 0.3, 1.0
WAIT_SECONDS_MAX = 60
# An etcd follower loses the writes that it has forwarded to a dead leader, so a long timeout would be measured instead.
ETCD_ATTEMPT_SECONDS = 0.1
RETRY_SECONDS = 0.005

# Attempts one write, and returns whether it was acknowledged.
Write = Callable[[], bool]
# Lets a writer finish, and returns its figures.
Finish = Callable[[], Figures]

wait_until = functools.partial(launcher.wait_until, timeout=600, interval=0.05)


def write_until_stopped(connect: Callable[[], Write], parent: Connection) -> None:
    """Reports the first acknowledgment. When the parent asks, reports the longest time between two of them."""
    write = connect()

    def acknowledged_at() -> float:
        while not write():
            time.sleep(RETRY_SECONDS)
        return time.monotonic()

    previous = acknowledged_at()
    parent.send(None)
    longest = 0.0
    while not parent.poll():
        now = acknowledged_at()
        longest = max(longest, now - previous)
        previous = now
    parent.send(longest)


def start_writer(stack: contextlib.ExitStack, name: str, connect: Callable[[], Write]) -> Finish:
    """Returns once the writer writes. It has its own process, so that writers do not share an interpreter lock."""
    child, parent = multiprocessing.Pipe()
    process = multiprocessing.get_context("fork").Process(target=write_until_stopped, args=(connect, parent))
    process.start()
    parent.close()
    stack.callback(process.join)
    stack.callback(process.kill)

    def receive() -> Any:
        if not child.poll(WAIT_SECONDS_MAX):
            sys.exit(f"{name}: no write was acknowledged for {WAIT_SECONDS_MAX} s")
        return child.recv()

    def finish() -> Figures:
        child.send(None)
        return {f"{name}, ms": receive() * 1000}

    receive()
    return finish


def start_native(stack: contextlib.ExitStack, cluster: Cluster, name: str, workload: str, key: str) -> Finish:
    """Starts one client of `nomad bench`, and returns once it has changed `key`, which is directly under its prefix."""

    def read() -> bytes:
        return subprocess.run(cluster.command("kv", "get", key, "-o", "json"), capture_output=True).stdout

    def finish() -> Figures:
        # The benchmark completes and counts the operation that is in progress.
        bench.send_signal(signal.SIGINT)
        report = json.loads(bench.communicate()[0])
        aborts = sum(operation.get("aborts", 0) for operation in report["operations"].values())
        # A wait that spans several operations is longer than the longest of them.
        failed = report["errors"] + report["unknown"] + aborts
        return {f"{name}, ms": report["latency_us"]["max"] / 1000, f"{name}, failed operations": failed}

    before = read()
    flags = ["--prefix", key[: key.rindex("/") + 1], "--keys", 1, "--clients", 1, "--warm-up", 0, "--seconds", 600]
    command = cluster.command("bench", workload, *flags, "--timeout", f"{WAIT_SECONDS_MAX}s", "-o", "json")
    bench = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
    stack.callback(bench.kill)
    wait_until(f"a write of `nomad bench {workload}`", lambda: bench.poll() is not None or read() != before)
    if bench.returncode is not None:
        raise subprocess.CalledProcessError(bench.returncode, command)
    return finish


def connect_sdk(cluster: Cluster, number: int) -> Write:
    """The client stays with the survivor. If it starts on the victim, it discovers the other nodes."""
    sys.path.insert(0, str(SDK))
    # gRPC does not survive a fork, so only the writer's process imports it.
    sdk = importlib.import_module("nodenomad")
    exported = sdk.Context.load(cluster.folder / "sdk.toml")
    context = dataclasses.replace(exported, gateways=[cluster.http_address(number)])
    client = sdk.Client(context, discovery=number == VICTIM)

    def write() -> bool:
        with contextlib.suppress(sdk.UnavailableError, sdk.UnknownOutcomeError):
            return bool(client.put(f"a/sdk/{number}", "value"))
        return False

    return write


def connect_redis(cluster: Cluster, *command: str) -> Write:
    """The client runs on the survivor's machine, because other machines would need TLS."""
    with cluster.network.at_node(SURVIVOR):
        connection = socket.create_connection(("127.0.0.1", cluster.redis_ports[SURVIVOR]))
    replies = connection.makefile("rb")
    request = f"*{len(command)}\r\n" + "".join(f"${len(part)}\r\n{part}\r\n" for part in command)

    def write() -> bool:
        connection.sendall(request.encode())
        return replies.readline() == b"+OK\r\n"

    return write


class Etcd:
    """Three members with the default timeouts, which last as long as `stack`."""

    def __init__(self, stack: contextlib.ExitStack, program: str, network: Network, *flags: str) -> None:
        self.stack = stack
        self.program = program
        self.flags = flags
        self.network = network
        self.name = "etcd " + subprocess.check_output([program, "--version"], text=True).split()[2]
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.clients = [f"{network.host(number)}:{free_port()}" for number in range(NODES)]
        self.peers = [f"http://{network.host(number)}:{free_port()}" for number in range(NODES)]
        self.pids = [self.serve(number) for number in range(NODES)]

    def serve(self, number: int) -> int:
        client, peer = f"http://{self.clients[number]}", self.peers[number]
        command = [self.program, "--name", str(number), "--data-dir", str(self.folder / str(number)), *self.flags]
        command += ["--listen-client-urls", client, "--advertise-client-urls", client]
        command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
        command += ["--initial-cluster", ",".join(f"{name}={url}" for name, url in enumerate(self.peers))]
        # A member is ready only together with the others, so `leader` waits for that.
        with self.network.at_node(number):
            return self.stack.enter_context(running(command, self.folder / f"{number}.log", ready=""))

    def kill_and_restart(self, number: int) -> None:
        os.kill(self.pids[number], signal.SIGKILL)
        wait_for_exit(self.pids[number])
        self.pids[number] = self.serve(number)

    def leader(self) -> int:
        """Waits until all members serve linearizable reads, and returns the leader's index."""

        def call(number: int, path: str) -> Any:
            with contextlib.closing(http.client.HTTPConnection(self.clients[number], timeout=1)) as connection:
                return post(connection, path)

        wait_until("etcd to start", lambda: all(call(number, "/v3/kv/range") for number in range(NODES)))
        statuses = [call(number, "/v3/maintenance/status") for number in range(NODES)]
        return [status["header"]["member_id"] for status in statuses].index(statuses[0]["leader"])

    def connect(self, number: int) -> Write:
        connection = http.client.HTTPConnection(self.clients[number], timeout=ETCD_ATTEMPT_SECONDS)
        return lambda: post(connection, "/v3/kv/put") is not None


def post(connection: http.client.HTTPConnection, path: str) -> Any:
    """Calls etcd's HTTP gateway with the benchmark's key. Returns `None` after a failure."""
    try:
        connection.request("POST", path, b'{"key": "a2V5"}' if path.startswith("/v3/kv/") else b"{}")
        response = connection.getresponse()
        body = response.read()
        return json.loads(body) if response.status == 200 else None
    except (OSError, http.client.HTTPException):
        connection.close()
        return None


def wait_for_exit(pid: int) -> None:
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)


def leaders(cluster: Cluster) -> dict[int, int | None]:
    return {shard["id"]: shard["leader"] for shard in cluster.run("shard", "ls")}


@dataclass
class Servers:
    """The servers of all trials of one executable on one network. Restarted nodes last as long as `stack`."""

    stack: contextlib.ExitStack
    cluster: Cluster
    etcd: Etcd | None
    has_sdk: bool


def start_writers(stack: contextlib.ExitStack, servers: Servers) -> list[Finish]:
    cluster = servers.cluster
    writers: dict[str, Callable[[], Write]] = {
        "Redis SET": lambda: connect_redis(cluster, "SET", "a/redis", "value"),
        "Redis MSET across shards": lambda: connect_redis(cluster, "MSET", "a/mset", "value", "z/mset", "value"),
    }
    if servers.has_sdk:
        writers["SDK put, through a survivor"] = lambda: connect_sdk(cluster, SURVIVOR)
        writers["SDK put, starting on the victim"] = lambda: connect_sdk(cluster, VICTIM)
    return [
        *(start_writer(stack, name, connect) for name, connect in writers.items()),
        start_native(stack, cluster, "native put", "put", "a/native/k000000000000"),
        start_native(stack, cluster, "native transaction across shards", "bank", "bank/a000000000000"),
    ]


def trial(servers: Servers, failure: int, stack: contextlib.ExitStack) -> Figures:
    cluster, etcd = servers.cluster, servers.etcd
    wait_until("a healthy cluster", cluster.launcher.is_replicated)
    # Node IDs start at 1.
    wanted = {0: SURVIVOR + 1, 1: VICTIM + 1, 2: SURVIVOR + 1}

    def place_leaders() -> bool:
        misplaced = [shard for shard, leader in leaders(cluster).items() if leader != wanted[shard]]
        for shard in misplaced:
            # This fails while the restarted node catches up.
            subprocess.run(cluster.command("shard", "lead", shard, "--to", wanted[shard]), capture_output=True)
        return not misplaced

    wait_until("the leader transfers", place_leaders)
    writers = start_writers(stack, servers)
    victims = [cluster.pids[VICTIM]]
    if etcd:
        etcd_victim = etcd.leader()
        victims.append(etcd.pids[etcd_victim])
        writers.append(start_writer(stack, f"{etcd.name} put", lambda: etcd.connect((etcd_victim + 1) % NODES)))
    time.sleep(BEFORE_SECONDS)
    if leaders(cluster) != wanted:
        sys.exit("a leadership has moved before the signal; is the machine overloaded?")
    for pid in victims:
        os.kill(pid, failure)
    time.sleep(AFTER_SECONDS)
    if failure == signal.SIGTERM:
        for pid in victims:
            wait_for_exit(pid)
    figures = {name: value for finish in writers for name, value in finish().items()}
    cluster.kill_and_restart(servers.stack, VICTIM)
    if etcd:
        etcd.kill_and_restart(etcd_victim)
    return figures


def waits(options: argparse.Namespace) -> None:
    etcd_program = shutil.which(options.etcd)
    has_sdk = importlib.util.find_spec("grpc") is not None
    if not etcd_program:
        print(f"skipped: {options.etcd} is not on the path", file=sys.stderr)
    if not has_sdk:
        print("skipped: the dependencies of the Python SDK are not installed", file=sys.stderr)
    cases: dict[str, Rounds] = {}
    for network_name in options.network or ["loopback", "namespaces"]:
        with contextlib.ExitStack() as stack:
            network = LOOPBACK if network_name == "loopback" else enter_namespaces(stack, NODES)
            etcd = Etcd(stack, etcd_program, network) if etcd_program else None
            builds = {}
            for nomad in options.nomad:
                cluster = start_cluster(stack, nomad, NODES, "--split-at", SPLIT_AT, memory="512MiB", network=network)
                for setting in ["split_per_s", "balance_leaders", "merge_after_ms"]:
                    cluster.run("config", "set", setting, 0)
                context = subprocess.check_output(cluster.command("context", "export", "--sdk"))
                (cluster.folder / "sdk.toml").write_bytes(context)
                builds[nomad] = Servers(stack, cluster, etcd, has_sdk)
            for name in options.signal or ["SIGKILL", "SIGSTOP", "SIGTERM"]:
                runs: dict[str, Run] = {
                    nomad: functools.partial(trial, servers, SIGNALS[name]) for nomad, servers in builds.items()
                }
                title = f"{name}, {network_name}"
                cases[title] = compare(title, runs, options.rounds)
    save(options.output, cases)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nomad", action="append", required=True, help="the executable to measure; can be repeated")
    parser.add_argument("--etcd", default="etcd", help="etcd's executable")
    parser.add_argument("--rounds", type=int, default=3, help="trials per signal [default: 3]")
    parser.add_argument("--signal", action="append", choices=SIGNALS, help="[default: all but none]")
    parser.add_argument("--network", action="append", choices=["loopback", "namespaces"], help="[default: both]")
    add_output_option(parser)
    options = parser.parse_args()
    if options.rounds <= 0:
        parser.error("--rounds must be positive")
    if os.geteuid() != 0 and options.network != ["loopback"]:
        parser.error("network namespaces need root; pass --network loopback")
    # Ends the servers, as ctrl-C does.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    waits(options)


if __name__ == "__main__":
    main()
