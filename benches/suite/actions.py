"""Each function here returns an action: the operation of one interface, which a turn repeats and measures."""

import base64
import json
import os
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from launcher import ClusterError
from redis_connection import encode_command
from suite.report import CLIENT, P50, P99, RATE, RECEIVED
from suite.turn import SECONDS, Turn

# The load program replaces these with a number below `choices`, and with any number.
CHOICE, NOISE = "__rand_int__", "__rand_any__"
SDKS = ("go", "python", "typescript")
# The indexes of nodes.
LEADER, FOLLOWER, ALL_NODES = slice(0, 1), slice(-1, None), slice(None)
WARM_UP_SHARE = 0.2
# A run of `nomad bench` includes the start of its process, so it must not be shorter.
NATIVE_SECONDS_MIN = 0.15
# After its first run, this command only connects and finds that its key is loaded.
EMPTY_BENCH = ["bench", "get", "--prefix", "/empty/", "--keys", 1, "--load-only"]
# The time to pass a request to one of several processes, which then start together.
SEND_SECONDS = 0.001

type Json = dict[str, Any]
type Command = Sequence[object]


@dataclass(frozen=True)
class Action:
    interface: str
    run: Callable[[Turn], None]


def execute(turn: Turn, args: Command, stdin: str = "") -> tuple[int, float]:
    """Runs `nomad`, and returns the size of its output and its peak memory in MiB, which is at least that of this process."""
    cluster = turn.nomad.cluster
    command, environment = cluster.command("--yes", *args), {**os.environ, "XDG_STATE_HOME": str(cluster.folder)}
    with tempfile.TemporaryFile() as source, tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        os.pwrite(source.fileno(), stdin.encode(), 0)
        with subprocess.Popen(command, stdin=source, stdout=output, stderr=errors, env=environment) as process:
            try:
                _, status, usage = os.wait4(process.pid, 0)
            finally:
                process.kill()
        if status != 0:
            raise ClusterError(os.pread(errors.fileno(), 2000, 0).decode(errors="replace") or f"the wait status is {status}")
        return os.fstat(output.fileno()).st_size, usage.ru_maxrss / 1024


def cli(*args: object, stdin: str = "") -> Action:
    def run(turn: Turn) -> None:
        with turn.meter() as lap:
            runs, end = 0, time.monotonic() + turn.seconds
            while not runs or time.monotonic() < end:
                runs, (received, _) = runs + 1, execute(turn, args, stdin)
            turn.record(runs, lap(), {RECEIVED: received})

    return Action("cli", run)


def check_bench(report: Any) -> Any:
    if failed := report["errors"] + report.get("unknown", 0):
        raise ClusterError(f"{failed} operations of `nomad bench` failed")
    return report


def native(workload: str, *flags: object, callers: int = 1) -> Action:
    """Subtracts the CPU time of a run that only connects."""

    def run(turn: Turn) -> None:
        bench = ["bench", workload, "--clients", callers, "--warm-up", 0, *flags]
        seconds = max(turn.seconds, NATIVE_SECONDS_MIN)
        turn.load_once("empty", lambda: turn.nomad.run(*EMPTY_BENCH))
        # The warm-up also loads the keys, and wakes the shards.
        turn.nomad.run(*bench, "--seconds", seconds * WARM_UP_SHARE)
        with turn.meter() as lap:
            turn.nomad.run(*EMPTY_BENCH)
            empty = lap()
            report = check_bench(turn.nomad.run(*bench, "--seconds", seconds))
            totals = lap()
        if not report["ops"]:
            raise ClusterError("no operation of `nomad bench` has completed")
        totals |= {name: max(0, totals[name] - empty[name]) for name in totals if name != SECONDS}
        latency = report["latency_us"]
        turn.record(report["ops"], totals, {RATE: report["ops_per_s"], P50: latency["p50"] / 1000, P99: latency["p99"] / 1000})

    return Action("native", run)


def drive(turn: Turn, interface: str, requests: list[Json]) -> None:
    """Warms up one load process for each request, and then measures them together."""
    processes = turn.system.processes(interface, len(requests))

    def run(seconds: float) -> list[Any]:
        start = time.time() + SEND_SECONDS * (len(processes) + 10) if len(processes) > 1 else 0
        for process, request in zip(processes, requests):
            process.send(request | {"start": start, "seconds": seconds})
        return [process.receive() for process in processes]

    if turn.seconds:
        # An SDK closes its idle streams, so each turn needs a warm-up. The compiler of Node.js needs a longer first one.
        is_cold = interface == "typescript" and requests[0]["call"] not in processes[0].known_calls
        processes[0].known_calls.add(requests[0]["call"])
        run(turn.seconds * (2 if is_cold else WARM_UP_SHARE))
    with turn.meter() as lap:
        reports = run(turn.seconds)
        totals = lap()
    latencies = sorted(latency for report in reports for latency in report["latencies_us"])
    totals |= {
        SECONDS: max(report["seconds"] for report in reports),
        CLIENT: sum(report["cpu_seconds"] for report in reports) * 1e6,
    }
    # Both rates are too low: the first omits the calls in progress, and the second includes the wait for the slowest one.
    rate = max(sum(report["in_time"] for report in reports) / (turn.seconds or 1), len(latencies) / totals[SECONDS])
    percentiles = {name: latencies[len(latencies) * percent // 100] / 1000 for name, percent in [(P50, 50), (P99, 99)]}
    turn.record(len(latencies), totals, {RATE: rate, **percentiles, RECEIVED: reports[0]["received"]})


def sdk_request(call: str, keys: Sequence[Sequence[str]], after: int = 0, **fields: object) -> Json:
    defaults = {"callers": 1, "value": "", "text": "", "ttl_seconds": 0}
    return defaults | {"call": call, "keys": keys, "after": str(after), **fields}


def sdks(call: str, *keys: str, **fields: Any) -> Iterator[Action]:
    def action(language: str) -> Action:
        return Action(language, lambda turn: drive(turn, language, [sdk_request(call, [keys], **fields)]))

    return map(action, SDKS)


def http_action(interface: str, steps: Callable[[Turn], list[Json]], nodes: slice, subscribes: bool, fields: Json) -> Action:
    def run(turn: Turn) -> None:
        cluster, own = turn.nomad.cluster, steps(turn)
        addresses = [cluster.http_address(number) for number in range(len(cluster.pids))][nodes]
        request = {"call": interface, "callers": 1, "addresses": addresses, "token": turn.nomad.token, **fields}
        drive(turn, "plain", [request | {"subscription": own.pop(0) if subscribes else None, "steps": own}])

    return Action(interface, run)


def rest(
    *requests: str | tuple[str, object], header: str = "", nodes: slice = LEADER, subscribes: bool = False, **fields: int
) -> Action:
    """A request is `METHOD PATH`, or that and a body. With `subscribes`, the first request opens a stream of messages."""

    def step(token: str, request: str | tuple[str, object]) -> Json:
        target, content = (request, "") if isinstance(request, str) else request
        body = content if isinstance(content, str) else json.dumps(content)
        head = [f"{target} HTTP/1.1", "Host: localhost", f"Authorization: Bearer {token}", f"Content-Length: {len(body)}", header]
        return {"text": "\r\n".join([*filter(None, head), "", body])}

    return http_action("rest", lambda turn: [step(turn.nomad.token, request) for request in requests], nodes, subscribes, fields)


def grpc(*requests: tuple[str, Json], nodes: slice = LEADER, subscribes: bool = False, **fields: int) -> Action:
    """A request is a method such as `Kv.Put`, and its message."""

    def steps(_: Turn) -> list[Json]:
        encoder = json.JSONEncoder(default=lambda data: base64.b64encode(data).decode())
        return [{"method": method, "text": encoder.encode(message)} for method, message in requests]

    return http_action("grpc", steps, nodes, subscribes, fields)


def redis_addresses(turn: Turn, nodes: slice) -> list[str]:
    return [f"127.0.0.1:{port}" for port in turn.system.redis_ports[nodes]]


def redis(*pipelines: Sequence[Command], nodes: slice = LEADER, subscribes: bool = False, **fields: int) -> Action:
    """Sends each pipeline, and waits for its replies."""

    def run(turn: Turn) -> None:
        complete = ([*pipeline, *turn.system.after_write] for pipeline in pipelines)
        steps = [{"text": b"".join(map(encode_command, commands)).decode(), "replies": len(commands)} for commands in complete]
        request = {"call": "redis", "callers": 1, "addresses": redis_addresses(turn, nodes), **fields}
        drive(turn, "plain", [request | {"subscription": steps.pop(0) if subscribes else None, "steps": steps}])

    return Action("redis", run)
