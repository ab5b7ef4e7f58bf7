#!/usr/bin/env python3
"""Counts the round trips of puts and transactions, with 40 ms between three nodes and none to the clients.

One node leads all shards, and the SDKs know every gateway. A UDP relay in front of each node adds the delay. Each
figure is a median latency, divided by that of a single writer's put, which takes one round trip and one sync.

The script then kills two of five nodes, and runs a transaction on a shard that still has a quorum.
It needs the tools of the selected SDKs.
"""

import argparse
import contextlib
import functools
import random
import signal
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from itertools import combinations
from pathlib import Path

from harness.contexts import write_context
from harness.patterns import Json
from harness.runner import Runner
from launcher import Launcher, free_port, wait_until
from local_cluster import LOOPBACK, Cluster, start_cluster
from udp_relay import Link, relaying

LANGUAGES = ("python", "go", "typescript")
LINK = Link(bits_per_s=1e9, round_trip_s=0.04, loss=0)
MEMORY = "512MiB"
# One key of each shard.
KEYS = "aemsx"
WRITERS = 8
PUT_ROUND_TRIPS_MAX = 1.2
# Longer than a timestamp ceiling lasts, so that no transaction profits from the previous one.
IDLE_SECONDS = 0.12


def start_distant_cluster(stack: contextlib.ExitStack, nomad: str) -> Cluster:
    launcher = stack.enter_context(Launcher(nomad, Path(stack.enter_context(tempfile.TemporaryDirectory()))))
    cluster = Cluster(launcher, LOOPBACK)
    for flags in [[f"--split-at={KEYS[1]}"], [], []]:
        port = free_port(socket.SOCK_DGRAM)
        relay = stack.enter_context(relaying(port, LINK))
        cluster.start_node(stack, f"--advertise=127.0.0.1:{relay.port}", f"--memory={MEMORY}", *flags, listen_port=port)
    launcher.command("config", "set", "balance_leaders", "0")
    wait_until("the replication of all shards", launcher.is_replicated)
    for shard in launcher.json("shard", "ls"):
        if shard["leader"] != 1:
            launcher.command("shard", "lead", str(shard["id"]), "--to", "1")
    return cluster


def connect(stack: contextlib.ExitStack, language: str, context: Path) -> Runner:
    runner = stack.enter_context(contextlib.closing(Runner(language, context)))
    runner.require({"op": "connect"})
    return runner


def read_modify_write(keys: str) -> Json:
    reads = [{"op": "get", "key": key} for key in keys]
    return {"op": "transaction", "body": reads + [{"op": "put", "key": key, "value": "v"} for key in keys]}


def latencies(request: Callable[[], object], pauses: list[float]) -> list[float]:
    """Omits the first request, which opens the connections."""
    request()
    samples = []
    for pause in pauses:
        time.sleep(pause)
        began = time.monotonic()
        request()
        samples.append(time.monotonic() - began)
    return samples


def put_latency(address: str, token: str, writers: int) -> float:
    def write(number: int) -> list[float]:
        def put() -> None:
            connection.request("PUT", f"/v1/kv?key=a{number}", b"v", {"Authorization": f"Bearer {token}"})
            response = connection.getresponse()
            body = response.read()
            if response.status >= 300:
                raise ConnectionError(body.decode())

        # Without random pauses, the writers would fall into step and share their entries.
        rng = random.Random(number)
        with contextlib.closing(HTTPConnection(address)) as connection:
            return latencies(put, [rng.uniform(0, LINK.round_trip_s / 2) for _ in range(30)])

    with ThreadPoolExecutor(writers) as threads:
        return statistics.median(sample for samples in threads.map(write, range(writers)) for sample in samples)


def long_links(stack: contextlib.ExitStack, options: argparse.Namespace) -> Iterator[tuple[str, bool]]:
    cluster = start_distant_cluster(stack, options.nomad)
    context = cluster.launcher.export_context()
    unit = put_latency(cluster.http_address(0), context["token"], 1)

    def row(name: str, seconds: float, limit: float) -> tuple[str, bool]:
        return f"{name:36} {seconds * 1000:6.1f} ms {seconds / unit:5.2f} round trips", seconds / unit <= limit

    yield row("put, 1 writer", unit, 1)
    yield row(f"put, {WRITERS} writers", put_latency(cluster.http_address(0), context["token"], WRITERS), PUT_ROUND_TRIPS_MAX)
    for language in options.sdks:
        runner = connect(stack, language, write_context(cluster.folder / f"{language}.toml", context))
        for shards, name in enumerate(["one shard", "two shards"], 1):
            samples = latencies(functools.partial(runner.require, read_modify_write(KEYS[:shards])), [IDLE_SECONDS] * 6)
            # Half a round trip allows for the CPU time of the SDK.
            yield row(f"{language} transaction, {name}", statistics.median(samples), 2 * shards + 0.5)


def lost_quorum(stack: contextlib.ExitStack, options: argparse.Namespace) -> Iterator[tuple[str, bool]]:
    cluster = start_cluster(stack, options.nomad, 5, *(f"--split-at={key}" for key in KEYS[1:]), memory=MEMORY)
    context = write_context(cluster.folder / "app.toml", cluster.launcher.export_context())
    runners = [connect(stack, language, context) for language in options.sdks]

    def choose_victims() -> tuple[tuple[int, int], str] | None:
        """Returns two nodes that only some user shards need, and a key of another shard."""
        shards = cluster.launcher.json("shard", "ls")
        # A shard with a fourth replica is migrating, so its voters are about to change.
        nodes = {key: {one["node"] for one in shard["replicas"]} for key, shard in zip(KEYS, shards[1:], strict=True)}
        meta = {one["node"] for one in shards[0]["replicas"] if one["role"] == "voter"}
        for pair in combinations(range(1, 6), 2):
            left = {len(own.difference(pair)): key for key, own in nodes.items() if len(own) == 3}
            if 1 in left and max(left) > 1 and len(meta.difference(pair)) > len(meta) / 2:
                return pair, left[max(left)]
        return None

    chosen = wait_until("shards on different nodes", choose_victims)
    assert chosen
    victims, key = chosen
    cluster.launcher.kill(f"n{node}" for node in victims)
    for runner, response in [(runner, runner.send(read_modify_write(key))) for runner in runners]:
        error = runner.receive(response).get("error")
        yield f"{runner.language} transaction beside a lost shard: {str(error or 'committed'):.200}", not error


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nomad", required=True, metavar="EXE", help="the executable to test")
    parser.add_argument("--sdks", nargs="*", choices=LANGUAGES, default=LANGUAGES, help="by default, all")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    has_failed = False
    for scenario in [long_links, lost_quorum]:
        with contextlib.ExitStack() as stack:
            for line, has_passed in scenario(stack, options):
                print(line if has_passed else f"{line}  FAILED", flush=True)
                has_failed |= not has_passed
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
