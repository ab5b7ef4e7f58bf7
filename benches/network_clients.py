"""The clients of `network_faults.py`. Each one runs in its own thread, and records how long its requests take."""

import base64
import contextlib
import functools
import itertools
import json
import os
import re
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from http.client import HTTPException, HTTPSConnection
from typing import NamedTuple

from harness.contexts import write_context
from harness.patterns import ConformanceError
from harness.runner import Runner
from local_cluster import Cluster

NODES = 3
# Seconds. The CLI and the SDKs have the same default.
TIMEOUT = 10
# Seconds between the requests of one client.
PAUSE = 0.25
# The key that all watches follow. Its value is the time at which the write began.
TICK = "tick"
THREADS_MAX = 64
FAILURES = (OSError, HTTPException, ConformanceError)


class Sample(NamedTuple):
    began: float
    ended: float
    error: str = ""


def random_text(size: int = 4096) -> str:
    """The default size needs several full packets, also after compression."""
    return base64.b64encode(os.urandom(size * 3 // 4)).decode()


class Clients:
    """The clients that choose their node start with the node `first`, and move to the next node after each failure."""

    def __init__(self, stack: contextlib.ExitStack, cluster: Cluster, first: int) -> None:
        self.requests: dict[str, list[Sample]] = {}
        # For each lock, a function that returns whether the lock is lost.
        self.locks: dict[str, Callable[[], bool]] = {}
        # The time and the problems of each `nomad status`.
        self.statuses: list[tuple[float, list[str]]] = []
        self._cluster = cluster
        self._order = [(first + offset) % NODES for offset in range(NODES)]
        context = cluster.launcher.export_context()
        self._context = write_context(cluster.folder / "app.toml", context)
        self._tls = ssl.create_default_context(cadata=context["gateway-ca"])
        self._headers = {"Authorization": f"Bearer {context['token']}"}
        self._ticks: list[float] = []
        # For each watch, when each tick arrived.
        self._arrivals: dict[str, dict[float, float]] = {}
        self._tasks: list[Future[None]] = []
        self._stopped = threading.Event()
        self._threads = stack.enter_context(ThreadPoolExecutor(THREADS_MAX))
        self._processes = stack.enter_context(contextlib.ExitStack())
        stack.callback(self._stopped.set)

    def stop(self) -> None:
        """Waits for the requests in progress."""
        self._stopped.set()
        for task in self._tasks:
            task.result()

    def is_ready(self) -> bool:
        return all(self.requests.values()) and all(self._arrivals.values())

    def watches(self, until: float) -> dict[str, list[Sample]]:
        """Returns the delay of each acknowledged tick before `until`, for each watch."""
        ticks = [tick for tick in self._ticks if tick < until]
        return {
            name: [Sample(tick, seen[tick]) if tick in seen else Sample(tick, until, "not delivered") for tick in ticks]
            for name, seen in self._arrivals.items()
        }

    def add_gateways(self) -> None:
        self._repeat("REST put", self._with_failover(lambda node: self._put(node, "rest", random_text())))
        self._repeat("Redis SET", self._with_failover(self._set))
        self._repeat("REST put at a sound node", self._tick)
        self._tasks.append(self._threads.submit(self._poll_status))

    def add_cli(self, name: str, nomad: str) -> None:
        endpoints = ",".join(self._cluster.launcher.addresses[f"n{node + 1}"]["quic"] for node in self._order)
        line = [nomad, *self._cluster.command("--endpoint", endpoints)[1:]]

        def put() -> None:
            done = subprocess.run([*line, "kv", "put", name, random_text()], capture_output=True, text=True)
            if done.returncode != 0:
                raise ConnectionError(done.stderr)

        self._repeat(f"{name} put", put)
        changes = self._start([*line, "kv", "watch", TICK, "-ojsonl"]).stdout
        assert changes
        self._watch(f"{name} watch", (json.loads(change)["value"] for change in changes))
        holder = self._start([*line, "lock", name, "--", "cat"])
        self.locks[name] = lambda: holder.poll() is not None

    def add_sdk(self, language: str) -> None:
        runner = self._processes.enter_context(contextlib.closing(Runner(language, self._context)))
        runner.require({"op": "connect"})
        body = [{"op": "get", "key": language}, {"op": "put", "key": language, "value": random_text()}]

        def changes(watch: str) -> Iterator[str]:
            while not self._stopped.is_set():
                response = runner.require({"op": "next", "watch": watch, "count": 1, "wait_ms": 1000})
                yield from (change["value"] for change in response["changes"])

        def is_lost(lease: str) -> bool:
            return bool(runner.require({"op": "lost", "lease": lease})["lost"])

        # An SDK chooses the nodes itself, and takes them in turn.
        after = runner.require({"op": "snapshot"})["at"]
        for name in (f"{language} watch {number + 1}" for number in range(NODES)):
            runner.require({"op": "watch", "watch": name, "key": TICK, "after": after})
            self._watch(name, changes(name))
        for name in (f"{language}-{number + 1}" for number in range(NODES)):
            runner.require({"op": "lock", "lease": name, "name": name})
            self.locks[name] = functools.partial(is_lost, name)
        self._repeat(f"{language} transaction", lambda: runner.require({"op": "transaction", "body": body}))

    def _start(self, line: list[str]) -> subprocess.Popen[bytes]:
        process = self._processes.enter_context(subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        self._processes.callback(process.kill)
        return process

    def _repeat(self, name: str, request: Callable[[], object]) -> None:
        samples = self.requests[name] = []

        def run() -> None:
            while not self._stopped.wait(PAUSE):
                began = time.monotonic()
                try:
                    request()
                    samples.append(Sample(began, time.monotonic()))
                except FAILURES as error:
                    samples.append(Sample(began, time.monotonic(), repr(error)))

        self._tasks.append(self._threads.submit(run))

    def _watch(self, name: str, values: Iterator[str]) -> None:
        arrivals = self._arrivals[name] = {}

        def run() -> None:
            try:
                for value in values:
                    arrivals.setdefault(float(value), time.monotonic())
            except FAILURES as error:
                if not self._stopped.is_set():
                    print(f"  {name} has ended: {error}")

        self._threads.submit(run)

    def _with_failover(self, request: Callable[[int], None]) -> Callable[[], None]:
        nodes = itertools.cycle(self._order)
        node = next(nodes)

        def run() -> None:
            nonlocal node
            try:
                request(node)
            except FAILURES:
                node = next(nodes)
                raise

        return run

    def _put(self, node: int, key: str, value: str) -> None:
        connection = HTTPSConnection(self._cluster.http_address(node), timeout=TIMEOUT, context=self._tls)
        with contextlib.closing(connection):
            connection.request("PUT", f"/v1/kv?key={key}", value, self._headers)
            response = connection.getresponse()
            if response.status >= 300:
                raise ConnectionError(response.read().decode())

    def _set(self, node: int) -> None:
        # The Redis gateway listens on the loopback interface of its node.
        with self._cluster.network.at_node(node):
            connection = socket.create_connection(("127.0.0.1", self._cluster.redis_ports[node]), TIMEOUT)
        with connection, connection.makefile("rb") as replies:
            connection.sendall(f"SET redis {random_text()}\r\n".encode())
            if (reply := replies.readline()) != b"+OK\r\n":
                raise ConnectionError(reply.decode())

    def _tick(self) -> None:
        now = time.monotonic()
        self._put(self._order[1], TICK, repr(now))
        self._ticks.append(now)

    def _poll_status(self) -> None:
        while not self._stopped.wait(2 * PAUSE):
            done = subprocess.run(self._cluster.command("status"), capture_output=True, text=True)
            # The JSON output has no list of problems.
            problems = re.findall(r"^\s*(?:problem|warning)\W+(.*)", done.stdout, re.MULTILINE)
            if done.returncode != 0 and not problems:
                problems = [f"exit code {done.returncode}"]
            self.statuses.append((time.monotonic(), problems))
