"""The groups beside `features`: concurrent callers, applications and bulk loads."""

import contextlib
import json
import math
import subprocess
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import applications
from launcher import ClusterError
from local_cluster import peak_memory_mib, start_cluster
from suite import actions, inputs, sdks
from suite.actions import ALL_NODES, CHOICE, FOLLOWER, LEADER, NOISE, Command, drive, grpc, native, redis, rest
from suite.inputs import Input, text
from suite.report import CLIENT, P50, P99, RATE, Figures
from suite.systems import BENCH_KEYS, CLIENT_PROCESSORS, Nomad, OwnProcessors, Shape, on_processors
from suite.turn import SECONDS, Case, Turn

VALUE, REDIS_VALUE = text(256), NOISE + text(128 - len(NOISE))
KEYS_PER_CALLER = 100
# Reads choose among fewer keys, because these must be loaded first.
READ_KEYS = 10_000
CALLERS, REDIS_CALLERS, GRAPH_CALLERS = 256, 50, 64
COLLECTION_ENTRIES = 100_000
YCSB_RECORDS = 10_000
BULLMQ_JOBS = 500
BULK_KEYS = 100_000
GRAPH_VERTICES, GRAPH_DEGREE = 20_000, 5
ETCD_VARIANTS = ("etcd", "etcd-all")
SINGLE_SERVERS = ("redis", "valkey", "kvrocks")
GATEWAYS = {"leader": LEADER, "follower": FOLLOWER, "all": ALL_NODES}


def own_keys(call: str, language: str, processes: int, callers: int, turn: Turn) -> None:
    """Each caller in each process has its own keys."""
    requests = []
    for process in range(processes):
        prefix = f"/calls/{process}/{callers}/"
        keys = [f"{prefix}{number}" for number in range(callers * turn.scaled(KEYS_PER_CALLER))]
        turn.load_once(prefix, partial(turn.system.store, [(key, VALUE) for key in keys]))
        requests.append(actions.sdk_request(call, [[key] for key in keys], value=VALUE, callers=callers))
    drive(turn, language, requests)


def redis_load(pipelines: Sequence[Sequence[Command]], turn: Turn, kind: str = "", nodes: slice = LEADER) -> None:
    """Uses a collection whose key is its `kind`, or strings. An operation is one command."""
    size = turn.scaled(READ_KEYS if kind == "string" else COLLECTION_ENTRIES)
    if kind == "string":
        turn.load_once(kind, lambda: turn.system.store((f"read:{number:012}", REDIS_VALUE) for number in range(size)))
    elif kind:
        turn.load_once(kind, lambda: turn.system.redis(inputs.fill(kind, kind, size)))
    redis(*pipelines, nodes=nodes, callers=REDIS_CALLERS, choices=size).run(turn)
    commands = sum(map(len, pipelines))
    factors: Figures = {RATE: commands, P50: 1, P99: 1}
    turn.results[""] = {name: value * factors.get(name, 1 / commands) for name, value in turn.results[""].items()}


SET, GET, INCR = ["SET", f"key:{CHOICE}", REDIS_VALUE], ["GET", f"read:{CHOICE}"], ["INCR", "counter"]
COLLECTION_WRITES = {
    "set": partial(redis_load, [[SET]]),
    "hset": partial(redis_load, [[["HSET", "hash", f"m{CHOICE}", REDIS_VALUE]]], kind="hash"),
    "xadd": partial(redis_load, [[["XADD", "stream", "*", "field", REDIS_VALUE]]], kind="stream"),
    "zadd": partial(redis_load, [[["ZADD", "zset", NOISE, f"m{CHOICE}"]]], kind="zset"),
}
QUEUE_SCRIPT = "redis.call('rpush', KEYS[1], 1) return redis.call('lpop', KEYS[1])"
REDIS_LOADS = COLLECTION_WRITES | {
    "get": partial(redis_load, [[GET]], kind="string"),
    "set-pipelined": partial(redis_load, [[SET] * 16]),
    "get-pipelined": partial(redis_load, [[GET] * 16], kind="string"),
    "incr-one-key": partial(redis_load, [[INCR]]),
    "incr-one-key-pipelined": partial(redis_load, [[INCR] * 16]),
    "set-one-key-pipelined": partial(redis_load, [[["SET", "value", REDIS_VALUE]] * 16]),
    "hset-small": partial(redis_load, [[["HSET", f"hash:{CHOICE}", "field", REDIS_VALUE]]]),
    "queue": partial(redis_load, [[["LPUSH", "list", REDIS_VALUE]], [["RPOP", "list"]]], kind="list"),
    "eval": partial(redis_load, [[["EVAL", "return redis.call('incr', KEYS[1])", 1, f"counter:{CHOICE}"]]]),
    "eval-queue": partial(redis_load, [[["EVAL", QUEUE_SCRIPT, 1, "jobs"]]]),
}


def bullmq(turn: Turn) -> None:
    """An operation is one job. Subtracts the client's CPU time in a run without jobs."""
    if not (applications.CLIENTS / "node_modules" / "bullmq").exists():
        sdks.run(applications.CLIENTS, "npm", "install", "--no-package-lock", "--no-audit")
    if keys := turn.system.redis([["KEYS", "bull:*"]])[0]:
        turn.system.redis([["DEL", *keys]])
    jobs, ports = turn.scaled(BULLMQ_JOBS), turn.system.redis_ports[FOLLOWER]
    with turn.meter() as lap:
        applications.run_bullmq("add", 0, ports)
        empty = lap()
    for step in ["add", "process"]:
        turn.system.settle(timeout=2)
        with turn.meter() as lap:
            seconds = applications.run_bullmq(step, jobs, ports)
            totals = lap()
        turn.record(jobs, totals | {SECONDS: seconds, CLIENT: max(0, totals[CLIENT] - empty[CLIENT])}, phase=step)


def ycsb(workload: str, turn: Turn) -> None:
    """The load process writes the records before its first warm-up."""
    request = {"call": "ycsb", "text": workload, "callers": REDIS_CALLERS, "choices": turn.scaled(YCSB_RECORDS)}
    drive(turn, "plain", [request | {"addresses": actions.redis_addresses(turn, FOLLOWER)}])


def bulk_command(turn: Turn, *args: object, phase: str = "") -> None:
    """An operation is one row. The CPU time includes the flushes and compactions that follow the command."""
    turn.system.settle(timeout=60)
    with turn.meter() as lap:
        _, client_mib = actions.execute(turn, args)
        during = lap()
        turn.system.settle(timeout=60)
        totals = {name: total + during[name] for name, total in lap().items()} | {SECONDS: during[SECONDS]}
    peaks = {"client peak MiB": client_mib, "node peak MiB": max(map(peak_memory_mib, turn.system.pids))}
    turn.record(turn.options.keys, totals, {SECONDS: during[SECONDS], **peaks}, phase)


def bulk_import(turn: Turn) -> None:
    if not (file := turn.folder / "rows.csv").exists():
        with file.open("w") as output:
            output.writelines(inputs.csv_lines(turn.options.keys))
    bulk_command(turn, "kv", "import", file, "--prefix", "/row/", "--key", "id")


def bulk_load(turn: Turn) -> Command:
    return ["bench", "get", "--load-only", "--half-random", "--keys", turn.options.keys]


def bulk_restore(turn: Turn) -> None:
    """All executables restore the same backup, which the first one creates."""
    if not (backup := turn.folder / "backup").exists():
        with contextlib.ExitStack() as stack:
            source = start_cluster(stack, turn.options.nomad[0], 1, memory=turn.options.memory)
            source.run(*bulk_load(turn))
            source.run("backup", "now", turn.folder / "unfinished")
        (turn.folder / "unfinished").rename(backup)
    bulk_command(turn, "restore", backup)


def bulk_delete(turn: Turn) -> None:
    turn.nomad.run(*bulk_load(turn))
    bulk_command(turn, "kv", "del", "--prefix", "bench/k", phase="prefix")
    bulk_command(turn, "job", "undo", turn.nomad.run("job", "ls")[-1]["id"], phase="undo")


def shared_client(workload: str, callers: int, turn: Turn) -> None:
    # The number of written keys is not scaled, because the shards divide it.
    native(workload, "--keys", turn.scaled(READ_KEYS) if workload == "get" else BENCH_KEYS, callers=callers).run(turn)


def native_or_etcd(call: str, turn: Turn) -> None:
    """Runs `nomad bench`, or etcd's Go client with as many callers and keys."""
    if isinstance(turn.system, Nomad):
        keys = CALLERS * turn.scaled(KEYS_PER_CALLER)
        native(call, "--keys", keys, "--value-bytes", len(VALUE), callers=CALLERS).run(turn)
    else:
        own_keys(call, "go", 1, CALLERS, turn)


def grpc_gets(turn: Turn) -> None:
    size = turn.scaled(READ_KEYS)
    turn.load_once("grpc", lambda: turn.system.store((f"grpc/{number:012}", VALUE) for number in range(size)))
    grpc(("Kv.Get", {"key": f"grpc/{CHOICE}".encode()}), nodes=ALL_NODES, callers=CALLERS, choices=size).run(turn)


def vertex_gets(turn: Turn) -> None:
    i = Input(turn.scaled(2_000), "graph")
    vertices = inputs.json_lines({"id": f"v{number:012}", "label": "item", "data": text(64)} for number in range(i.size))
    turn.load_once("graph", lambda: inputs.empty_graph(turn, i))
    turn.load_once("vertices", lambda: turn.nomad.run("graph", "import", "--graph", i.prefix, "-", stdin=vertices))
    rest(f"GET /v1/graph/vertex?graph={i.prefix}&id=v{CHOICE}", nodes=ALL_NODES, callers=GRAPH_CALLERS, choices=i.size).run(turn)


def graph_phases(turn: Turn) -> None:
    """Runs `nomad bench graph`, which announces its phases on stderr. The CPU time covers only the nodes."""
    flags = ["--vertices", turn.scaled(GRAPH_VERTICES), "--degree", GRAPH_DEGREE, "--clients", GRAPH_CALLERS]
    command = turn.nomad.cluster.command("bench", "graph", *flags, "--seconds", math.ceil(turn.seconds), "--keep", "-ojson")
    command.remove("-q")
    with turn.meter() as lap, subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as bench:
        assert bench.stdout and bench.stderr
        try:
            laps = [lap() for line in bench.stderr if line.startswith(("loading ", "measuring "))][1:] + [lap()]
            output = bench.stdout.read()
        finally:
            bench.kill()
    if not output:
        raise ClusterError("`nomad bench graph` has failed")
    for result, totals in zip(map(actions.check_bench, json.loads(output)), laps, strict=True):
        del totals[CLIENT]
        phase = result["name"].replace(",", "").replace(" ", "-")
        turn.record(
            result["per_s"] * totals[SECONDS], totals, {P50: result["p50_us"] / 1000, P99: result["p99_us"] / 1000}, phase
        )


def fairness(turn: Turn) -> None:
    """The p99 of a light user's puts, alone and while another user keeps the shard's queue full."""
    cluster = turn.nomad.cluster
    context = cluster.folder / "light.toml"
    turn.nomad.run("user", "add", "light", "--role", "writer")
    turn.nomad.run("user", "cert", "light", "--file", context)
    puts = ["bench", "put", "--keys", "1000", "--value-bytes", "1024", "-ojson"]

    def light_p99() -> float:
        flags = ["--clients", "16", "--rate", "200", "--warm-up", "1", "--seconds", str(turn.seconds)]
        report = json.loads(subprocess.check_output([cluster.nomad, "-q", "-c", str(context), *puts, *flags]))
        return float(actions.check_bench(report)["latency_us"]["p99"]) / 1000

    # The load starts before the light user's measurement, and ends after it.
    load = cluster.command(
        *puts, "--clients", turn.scaled(4096), "--connections", 2, "--warm-up", 0, "--seconds", turn.seconds + 1.25
    )
    with on_processors(CLIENT_PROCESSORS), ThreadPoolExecutor(1) as pool:
        alone = light_p99()
        # With `nice`, the light user does not wait for a processor behind the load generator.
        heavy = pool.submit(subprocess.check_output, ["nice", "-n", "10", *load])
        overloaded = light_p99()
    turn.results[""] = {RATE: json.loads(heavy.result())["ops_per_s"], "light p99 ms, alone": alone, "light p99 ms": overloaded}


def default_cases() -> Iterator[Case]:
    for processes in [1, 4, 16, 64]:
        for call in ["put", "get", "update"]:
            yield Case(f"processes/{call}/{processes}", partial(own_keys, call, "go", processes, 1), ETCD_VARIANTS)
    for language in ["go", "python", "asyncio", "typescript"]:
        for call in ["update"] if language == "go" else ["put", "get", "update"]:
            for callers in [32] if language == "go" else [1, 32]:
                yield Case(f"sdks/{language}/{call}/{callers}", partial(own_keys, call, language, 1, callers))
    for name, load in COLLECTION_WRITES.items():
        yield Case(f"collections/{name}", load, [*SINGLE_SERVERS, "redis-replicated"])
    yield Case("applications/bullmq", bullmq, SINGLE_SERVERS)
    # As YCSB recommends, the workloads that insert records come last.
    for workload in "abcfde":
        yield Case(f"applications/ycsb/{workload}", partial(ycsb, workload), SINGLE_SERVERS)
    for name, run in [("import", bulk_import), ("restore", bulk_restore), ("delete", bulk_delete)]:
        yield Case(f"bulk/{name}", run, shape=Shape(is_disposable=True))
    yield Case("shards/1/put/1", partial(shared_client, "put", 1))
    for shards in [1, 64]:
        yield Case(f"shards/{shards}/put/{CALLERS}", partial(shared_client, "put", CALLERS), shape=Shape(shards=shards))


def further_cases() -> Iterator[Case]:
    for call in ["put", "get"]:
        yield Case(f"shared/{call}/native", partial(native_or_etcd, call), ETCD_VARIANTS)
        yield Case(f"shared/{call}/go", partial(own_keys, call, "go", 1, CALLERS), ETCD_VARIANTS)
    key = f"bench/k{CHOICE}"
    yield Case("gateways/native-get", partial(shared_client, "get", CALLERS))
    yield Case("gateways/native-put", partial(shared_client, "put", CALLERS))
    yield Case(
        "gateways/rest-put", rest((f"PUT /v1/kv?key={key}", VALUE), nodes=ALL_NODES, callers=CALLERS, choices=BENCH_KEYS).run
    )
    message = {"key": key.encode(), "value": VALUE.encode()}
    yield Case("gateways/grpc-put", grpc(("Kv.Put", message), nodes=ALL_NODES, callers=CALLERS, choices=BENCH_KEYS).run)
    yield Case("gateways/grpc-get", grpc_gets)
    yield Case("gateways/sdk-put", partial(own_keys, "put", "go", 1, CALLERS))
    yield Case("gateways/rest-vertex", vertex_gets)
    for name, load in REDIS_LOADS.items():
        for gateway in GATEWAYS if name == "queue" else ["leader", "follower"]:
            yield Case(
                f"redis/{name}/{gateway}", partial(load, nodes=GATEWAYS[gateway]), SINGLE_SERVERS if gateway == "leader" else ()
            )
    yield Case("graph", graph_phases, shape=Shape(is_disposable=True))
    yield Case("fairness", fairness, shape=Shape(network=OwnProcessors(), is_disposable=True))
