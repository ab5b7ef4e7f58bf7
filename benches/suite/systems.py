"""The servers under test, each with load processes that stay connected from one turn to the next."""

import base64
import contextlib
import functools
import http.client
import itertools
import json
import os
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import failover
from launcher import ClusterError
from local_cluster import LOOPBACK, Network, process_cpu_seconds, start_cluster, start_redis
from redis_connection import RedisConnection
from suite import sdks

# The default of `nomad bench --keys`, which the shards of a cluster divide evenly.
BENCH_KEYS = 100_000
ADMIN_CONCURRENCY = 8
ADMIN_ATTEMPTS = 10
EXIT_CONFLICT = 5
# Servers are idle if they use less than this share of one processor during a sample.
IDLE_SHARE = 0.2
IDLE_SAMPLE_SECONDS = 0.02

PROCESSORS = sorted(os.sched_getaffinity(0))
NODE_PROCESSORS = PROCESSORS[len(PROCESSORS) // 2 :]
CLIENT_PROCESSORS = PROCESSORS[: max(1, len(PROCESSORS) // 2)]


@contextlib.contextmanager
def on_processors(processors: list[int]) -> Iterator[None]:
    """Processes that the thread starts in this context run only on these processors."""
    os.sched_setaffinity(0, processors)
    try:
        yield
    finally:
        os.sched_setaffinity(0, PROCESSORS)


class OwnProcessors(Network):
    """The loopback interface, with the nodes on one half of the processors."""

    def at_node(self, number: int) -> contextlib.AbstractContextManager[None]:
        return on_processors(NODE_PROCESSORS)


class LoadProcess(subprocess.Popen[str]):
    """One of the programs `calls` in `../contenders`."""

    def __init__(self, command: Sequence[object]) -> None:
        super().__init__(list(map(str, command)), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.known_calls: set[str] = set()

    def send(self, request: dict[str, Any]) -> None:
        print(json.dumps(request), file=self.stdin, flush=True)

    def receive(self) -> Any:
        assert self.stdout
        report = json.loads(self.stdout.readline() or '{"error": "the load process has exited"}')
        if "error" in report:
            raise ClusterError(report["error"])
        return report


class System:
    """Servers that last as long as the stack of their constructor. The first process and the first port are the leader's."""

    pids: list[int]
    redis_ports: list[int]
    # The commands that must follow each Redis write to make it durable.
    after_write: Sequence[Sequence[object]] = ()

    def __init__(self, stack: contextlib.ExitStack, revision: str) -> None:
        self.revision = revision
        # The names of the loaded data, each with the result of its loader.
        self.loaded: dict[str, object] = {}
        self._processes: dict[str, list[LoadProcess]] = defaultdict(list)
        stack.callback(self.stop_processes)

    def load_command(self, interface: str) -> list[object]:
        return sdks.go(self.revision)

    def processes(self, interface: str, count: int) -> list[LoadProcess]:
        processes = self._processes[interface]
        processes += (LoadProcess(self.load_command(interface)) for _ in range(len(processes), count))
        return processes[:count]

    def stop_processes(self) -> None:
        for process in itertools.chain(*self._processes.values()):
            with contextlib.suppress(BrokenPipeError), process:
                process.kill()
        self._processes.clear()

    def check_running(self) -> None:
        """Raises `ClusterError` if a server has exited."""

    def redis(self, commands: Iterable[Sequence[object]]) -> list[Any]:
        with contextlib.closing(RedisConnection(self.redis_ports[0])) as connection:
            return [reply for chunk in itertools.batched(commands, 1000) for reply in connection.pipeline(chunk)]

    def store(self, rows: Iterable[tuple[str, str]]) -> None:
        self.redis(["MSET", *itertools.chain(*chunk)] for chunk in itertools.batched(rows, 500))

    def now(self) -> int:
        """The position in the history from which a watch can start."""
        raise NotImplementedError

    def settle(self, timeout: float) -> None:
        """Waits for the flushes and compactions of the previous turn, which would slow down the next one."""
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            before = sum(map(process_cpu_seconds, self.pids))
            time.sleep(IDLE_SAMPLE_SECONDS)
            if sum(map(process_cpu_seconds, self.pids)) - before < IDLE_SHARE * IDLE_SAMPLE_SECONDS:
                return


@dataclass(frozen=True)
class Build:
    nomad: str
    # The revision of the executable's SDKs.
    revision: str
    nodes: int
    memory: str
    settings: Sequence[str]


@dataclass(frozen=True)
class Shape:
    """Cases of one group share a cluster if their shapes are equal."""

    # By default, the option `--nodes` applies.
    nodes: int | None = None
    shards: int = 1
    network: Network = LOOPBACK
    # Each turn gets a new cluster.
    is_disposable: bool = False


class Nomad(System):
    """A cluster that neither splits its shards nor moves their leaders by itself."""

    def __init__(self, stack: contextlib.ExitStack, build: Build, shape: Shape, plain_revision: str) -> None:
        self.cluster = start_cluster(stack, build.nomad, shape.nodes or build.nodes, memory=build.memory, network=shape.network)
        super().__init__(stack, plain_revision)
        self.build, self.pids, self.redis_ports = build, self.cluster.pids, self.cluster.redis_ports
        for setting in ["split_per_s=0", "merge_after_ms=0", "balance_leaders=0", *build.settings]:
            self.run("config", "set", *setting.split("=", 1))
        # Splitting a replicated shard is much faster than replicating the shards of `--split-at`.
        self._divide(1, range(shape.shards), shape.shards, threading.Semaphore(ADMIN_CONCURRENCY))
        self._place_leaders()
        if shape.shards > 1:
            # Otherwise the heartbeats of this cluster would take CPU time from the turns of the other systems.
            self.run("config", "set", "hibernate_after_ms", 500)

    def run(self, *args: object, stdin: str = "") -> Any:
        """Returns the JSON output of a command. Repeats the command if it conflicts with a change of the cluster metadata."""
        for _ in range(ADMIN_ATTEMPTS):
            result = subprocess.run(self.cluster.command("--yes", "-ojson", *args), input=stdin, capture_output=True, text=True)
            if result.returncode != EXIT_CONFLICT:
                break
        result.check_returncode()
        return json.loads(result.stdout or "null")

    def _divide(self, shard: int, parts: range, total: int, splitting: threading.Semaphore) -> None:
        """Splits the shard that holds these of the final shards."""
        if half := len(parts) // 2:
            key = f"bench/k{BENCH_KEYS * parts[half] // total:012}"
            with splitting:
                self.run("shard", "split", shard, "--at", key)
                upper = next(other["id"] for other in self.run("shard", "ls") if other["start"] == key)
            with ThreadPoolExecutor(2) as pool:
                list(pool.map(self._divide, [shard, upper], [parts[:half], parts[half:]], [total] * 2, [splitting] * 2))

    def _place_leaders(self) -> None:
        """Lets the first node lead the meta shard and the first user shard, and spreads the other leaders evenly."""
        meta, *shards = self.run("shard", "ls")
        wanted = [(meta, 1), *((shard, number % len(self.pids) + 1) for number, shard in enumerate(shards))]
        moves = [(shard["id"], "--to", node) for shard, node in wanted if shard["leader"] != node]
        with ThreadPoolExecutor(ADMIN_CONCURRENCY) as pool:
            list(pool.map(lambda move: self.run("shard", "lead", *move), moves))

    @functools.cached_property
    def token(self) -> str:
        return str(self.cluster.launcher.export_context()["token"])

    def load_command(self, interface: str) -> list[object]:
        context, revision = self.cluster.plaintext_context(), self.build.revision
        match interface:
            case "go":
                return [*sdks.go(revision), f"-context={context}"]
            case "python":
                return [*sdks.python(revision), context]
            case "asyncio":
                return [*sdks.python(revision), context, "--asyncio"]
            case "typescript":
                return [*sdks.typescript(revision), context]
        return super().load_command(interface)

    def check_running(self) -> None:
        self.cluster.launcher.check_running()

    def now(self) -> int:
        return int(self.run("kv", "put", "/now", "")["ts"])


class Etcd(System):
    """The clients use all members, or only the leader."""

    def __init__(self, stack: contextlib.ExitStack, revision: str, program: str, uses_all_members: bool) -> None:
        members = failover.Etcd(stack, program, LOOPBACK, "--max-txn-ops=100000")
        super().__init__(stack, revision)
        leader = members.leader()
        self.pids, self._leader = members.pids[leader:] + members.pids[:leader], members.clients[leader]
        self._endpoints = members.clients if uses_all_members else [self._leader]
        self._compacted, self._keeps_history = self._revision(), False

    def _post(self, path: str, body: object) -> Any:
        with contextlib.closing(http.client.HTTPConnection(self._leader)) as connection:
            connection.request("POST", f"/v3/kv/{path}", json.dumps(body, default=lambda data: base64.b64encode(data).decode()))
            response = json.load(connection.getresponse())
        if "header" not in response:
            raise ClusterError(f"etcd's {path} failed: {response}")
        return response

    def _revision(self) -> int:
        return int(self._post("range", {"key": b"/now"})["header"]["revision"])

    def load_command(self, interface: str) -> list[object]:
        return [*sdks.go(self.revision), f"-etcd={','.join(self._endpoints)}"]

    def store(self, rows: Iterable[tuple[str, str]]) -> None:
        for chunk in itertools.batched(rows, 500):
            self._post(
                "txn", {"success": [{"requestPut": {"key": key.encode(), "value": value.encode()}} for key, value in chunk]}
            )

    def now(self) -> int:
        self._keeps_history = True
        return self._revision()

    def settle(self, timeout: float) -> None:
        """Also compacts the history, which would otherwise exceed the quota."""
        if not self._keeps_history and (revision := self._revision()) > self._compacted:
            self._post("compaction", {"revision": revision, "physical": True})
            self._compacted = revision
        super().settle(timeout)


class Redis(System):
    """A server that syncs each write. With replicas, a write also waits until one replica has synced it."""

    def __init__(self, stack: contextlib.ExitStack, revision: str, program: str, replicas: int = 0) -> None:
        port, pid = start_redis(stack, *(["--repl-diskless-sync-delay", "0"] if replicas else []), program=program)
        self.redis_ports = [port]
        self.pids = [pid, *(start_redis(stack, "--replicaof", "127.0.0.1", str(port))[1] for _ in range(replicas))]
        super().__init__(stack, revision)
        if replicas:
            self.after_write = [["WAITAOF", 1, 1, 0]]
            self.redis([["SET", "started", 1], ["WAITAOF", 1, replicas, 0]])
