#!/usr/bin/env python3
"""Measures how throughput follows the number of nodes, on one machine with a CPU quota for each node.

    cargo build --release --package nodenomad
    benches/scale.py out --nomad OLD --nomad target/release/nomad --layout auto hand separate
    benches/scale.py growth --nomad OLD --nomad target/release/nomad --rounds 3

benches/README.md describes the method. The nodes run under TMPDIR, which must be on a real disk. Needs Linux and
permission to create control groups. With version 2, the script must be alone in its group, so start it with
`systemd-run --user --scope -p Delegate=yes`. `valkey` needs `valkey-server` and `valkey-cli` on the path; conda-forge
has both in `valkey-server`.
"""

import argparse
import contextlib
import functools
import itertools
import math
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from control_groups import own_groups
from core import MIB, split_at
from launcher import ClusterError, wait_until
from local_cluster import Cluster, disk_bytes
from scale_clients import ClientProcess, finish
from scale_image import create_image, image_folder, start_from_image
from scale_large import PARTS, large_data
from scale_rates import CPU_CLASSES, Interval, between, lost_work, lowest_rate, mean_rate, needed_bytes, seconds_to_reach
from scale_testbed import NEW_NODES, OLD_NODES, Keys, Testbed, configure, describe_migration, node_mib, user_shards, voters
from scale_valkey import valkey
from storage import KEY_BYTES, Figures, Run, compare

# The host's speed can halve within ten seconds, and a paused client must not time out.
TURN_SECONDS = 0.5
FIXED_LAYOUTS = ["hand", "triples", "leaders"]
DIP_SECONDS = 20
FAILOVER_SECONDS = 15
SENT_BYTES = 'nodenomad_snapshot_bytes_total{direction="sent"}'


def replica_nodes(layout: str, number: int, nodes: int) -> list[int]:
    """The nodes of a shard in a layout made by hand, counted from 0. The first one leads."""
    half = nodes // 2
    if layout == "leaders":
        return [half + number, number, (number + 1) % half]
    if layout == "triples":
        return [(number - number % 3 + (number + offset) % 3) % nodes for offset in range(3)]
    return [(number + offset) % nodes for offset in range(3)]


def start_by_hand(bed: Testbed, nodes: int, shards: int = 0, layout: str = "hand") -> Cluster:
    """Starts a loaded cluster with equal shards in a fixed layout. By default, each leading node has one shard."""
    shards = shards or (nodes // 2 if layout == "leaders" else nodes)
    cluster = bed.start_cluster(*split_at(shards, bed.keys.count))
    configure(cluster, rebalance=0, balance_leaders=0, split_bytes=0, split_per_s=0, merge_after_ms=0, undo_window_ms=0)
    bed.grow(cluster, nodes)
    listed = user_shards(cluster)

    def place(number: int) -> None:
        shard = listed[number]
        wanted = [node + 1 for node in replica_nodes(layout, number, nodes)]
        for source, target in zip(voters(shard) - set(wanted), set(wanted) - voters(shard)):
            cluster.launcher.command("migrate", f"--shard={shard['id']}", f"--from={source}", f"--to={target}", "--wait")
        lead = ["shard", "lead", str(shard["id"]), f"--to={wanted[0]}"]
        wait_until("a leader transfer", lambda: cluster.launcher.json(*lead), 10)

    with bed.without_quotas(), ThreadPoolExecutor(4) as threads:
        list(threads.map(place, range(shards)))
        bed.fill(cluster, bed.keys)
    return cluster


def saturate(bed: Testbed) -> Cluster:
    """Starts three nodes, fills them, and runs the full load for `--before` seconds."""
    if bed.options.images:
        cluster = start_from_image(bed)
    else:
        cluster = bed.start_cluster()
        bed.fill(cluster, bed.keys)
    bed.start_load(cluster)
    bed.record("ops/s before the growth", bed.measure(bed.options.before).rate)
    bed.record("shards before the growth", len(user_shards(cluster)))
    return cluster


def grow_under_load(bed: Testbed, cluster: Cluster) -> float:
    """Adds the nodes to a saturated cluster, and runs the main phase. Returns the time of its start."""
    clients = [client for client in bed.clients if client.report is None]
    commands = bed.commands([cluster], bed.keys)
    started = time.monotonic()
    bed.grow(cluster, bed.options.nodes)
    bed.record("seconds of joining", time.monotonic() - started)
    # Redis clients do not discover the new gateways, so their processes are replaced one at a time.
    for client, old, new in zip(clients, commands, bed.commands([cluster], bed.keys)):
        if new != old:
            finish([client])
            bed.start_clients([new])
    after = bed.record("ops/s", bed.measure(max(bed.options.window, started + bed.options.seconds - time.monotonic())).rate)
    bed.record("gain", after / bed.figures["ops/s before the growth"])
    bed.record("seconds to 0.9 of the final rate", seconds_to_reach(bed.rates(started), 0.9 * after))
    bed.record("shards", len(user_shards(cluster)))
    return started


def run_control(bed: Testbed) -> list[Interval]:
    """Returns the rates of three nodes that no node joins, at the age at which other clusters grow."""
    saturate(bed)
    started = time.monotonic()
    bed.wait(bed.options.seconds)
    bed.wait_for_timeline()
    return bed.rates(started, bed.options.seconds)


def p99_ms(clients: list[ClientProcess]) -> float:
    """Stops the processes, and returns the highest p99 of any."""
    return max(float(report["latency_us"]["p99"]) for report in finish(clients)) / 1000


def shrink(bed: Testbed, cluster: Cluster, rate: float) -> None:
    """Compares the p99 at a fixed rate before and while the new nodes are drained, or a lost one is rebuilt."""
    event = bed.options.then
    if all(max(voters(shard)) <= 3 for shard in user_shards(cluster)):
        raise ClusterError(f"the new nodes hold no replica for the {event}; raise --seconds")
    # The backlog of the full load must not inflate the usual latency.
    bed.start_load(cluster, rate=rate)
    bed.wait(bed.options.window / 2)
    clients = bed.start_load(cluster, rate=rate)
    bed.wait(bed.options.window)
    usual = bed.record(f"p99 before the {event}, ms", p99_ms(clients))
    leaving = set(range(4, bed.options.nodes + 1))
    if event == "rebuild":
        held = node_mib(cluster, user_shards(cluster))
        leaving = {max(leaving, key=lambda node: held[node - 1])}
        # The failover is not part of the rebuild, which by default begins minutes later.
        bed.start_load(cluster, rate=rate)
        cluster.launcher.kill(f"n{node}" for node in leaving)
        bed.wait(FAILOVER_SECONDS)
    clients = bed.start_load(cluster, rate=rate)
    started = time.monotonic()
    for node in leaving:
        cluster.run("node", *(["drain"] if event == "drain" else ["remove", "--force"]), node, "--yes")
    if not bed.wait(bed.options.limit, lambda: all(len(voters(one) - leaving) >= 3 for one in user_shards(cluster))):
        raise ClusterError(f"the {event} has not ended")
    bed.record(f"seconds of the {event}", time.monotonic() - started)
    bed.record(f"p99 during the {event} / before", bed.record(f"p99 during the {event}, ms", p99_ms(clients)) / usual)


def growth(bed: Testbed, control: list[Interval] | None) -> None:
    """Adds nodes to three saturated nodes with much data, and compares them with three nodes of the same age."""
    seconds = bed.options.seconds
    cluster = saturate(bed)
    # The nodes' metric counts a file twice if two shards share it after a split.
    stored = sum(disk_bytes(folder, ".run") for folder in cluster.folder.glob("*/replicas"))
    bed.record("stored / live bytes before the growth", stored / 3 / (bed.keys.count * (KEY_BYTES + bed.options.value_bytes)))
    if not bed.options.images:
        compacted = cluster.metric("nodenomad_compaction_written_bytes_total")
        bed.record("compacted / stored bytes before the growth", compacted / (stored or 1))
    control = control or [Interval(0, seconds, bed.figures["ops/s before the growth"])]
    sent, started_ms = cluster.metric(SENT_BYTES), time.time() * 1000
    started = grow_under_load(bed, cluster)
    bed.wait_for_timeline()

    rates = bed.rates(started, seconds)
    usual = bed.record("ops/s of the control", mean_rate(control))
    bed.record(f"lowest {DIP_SECONDS} s / control", lowest_rate(rates, DIP_SECONDS) / usual)
    bed.record(f"lowest {DIP_SECONDS} s of the control / control", lowest_rate(control, DIP_SECONDS) / usual)
    bed.record("seconds of lost work", lost_work(rates, usual))
    bed.record("seconds of lost work of the control", lost_work(control, usual))
    bed.record("seconds to 1.5 times the control", seconds_to_reach(rates, 1.5 * usual))
    final, of_control = (mean_rate(between(course, seconds - bed.options.window, seconds)) for course in [rates, control])
    bed.record("final rate / final rate of the control", final / of_control)

    copied = cluster.metric(SENT_BYTES) - sent
    bed.record("MiB copied", copied / MIB)
    layout = [(shard["bytes"] or 0, sum(node > 3 for node in voters(shard))) for shard in user_shards(cluster)]
    if needed := needed_bytes(stored / 3, layout):
        bed.record("bytes copied / needed", copied / needed)

    windows = [window for window in bed.windows if started <= window.end - window.seconds / 2 < started + seconds]
    for (group, nodes), name in itertools.product([("old", OLD_NODES), ("new", NEW_NODES)], CPU_CLASSES):
        if used := sum(window.cpu_seconds(name, nodes) for window in windows):
            bed.record(f"CPU seconds of the {group} nodes, {name}", used)
    for migration in cluster.run("migrate", "ls"):
        began, ended = (((migration[name] or math.inf) - started_ms) / 1000 for name in ["started_at_ms", "ended_at_ms"])
        bed.log(f"from {began:.1f} to {ended:.1f} s of the growth: {describe_migration(migration)}")

    if bed.options.then:
        finish(bed.clients)
        bed.record("failed requests during the growth", sum(client.failed for client in bed.clients))
        shrink(bed, cluster, (usual if bed.options.then == "drain" else final) / 2)


def alternate(bed: Testbed, cluster: Cluster, control: Cluster) -> tuple[float, float]:
    """Returns the peak rates of two clusters. They take turns, so that changes of the host's speed affect both."""
    finish(bed.clients)
    sides: list[list[ClientProcess]] = []
    for loaded in [cluster, control]:
        sides.append(bed.start_clients(bed.commands([loaded], bed.keys)))
        for client in sides[-1]:
            client.pause()
    for clients in sides * bed.options.turns:
        for client in clients:
            client.resume()
        bed.wait(TURN_SECONDS)
        for client in clients:
            client.pause()
    for clients in sides:
        for client in clients:
            client.resume()
        finish(clients)
    peak, other = (sum(client.rate_between_pauses() for client in clients) for clients in sides)
    return peak, other


def scale_out(bed: Testbed) -> None:
    """Adds nodes to three saturated nodes, or measures a fixed layout with the same clients."""
    nodes = bed.options.nodes
    layout = bed.options.layout
    if layout == "auto":
        # The control starts first, because the grown cluster would change its layout if it waited without load.
        control = start_by_hand(bed, nodes, layout=bed.options.control) if bed.options.control else None
        cluster = saturate(bed)
        grow_under_load(bed, cluster)
        if control:
            peak, by_hand = alternate(bed, cluster, control)
            bed.record("ops/s during the turns", peak)
            bed.record("share of the rate of the control", peak / by_hand)
        return
    sizes = [3] * (nodes // 3) if layout == "separate" else [nodes]
    bed.keys = Keys(bed.keys.count // len(sizes))
    bed.start_clients(bed.commands([start_by_hand(bed, size, layout=layout) for size in sizes], bed.keys))
    # A new cluster is faster until its first flush, so a fixed layout runs as long as a growth.
    bed.record("ops/s", bed.measure(bed.options.seconds).rate)


def scale_in(bed: Testbed) -> None:
    """Grows like `out`, drains the new nodes under a lighter load, waits for merges, and measures the peak again."""
    cluster = saturate(bed)
    grow_under_load(bed, cluster)
    before = bed.figures["ops/s before the growth"]
    clients = bed.start_load(cluster, rate=before * bed.options.share)
    bed.record("failed requests during the growth", sum(client.failed for client in bed.clients if client.report))
    started = time.monotonic()
    for node in range(4, bed.options.nodes + 1):
        cluster.run("node", "drain", node, "--yes")
    bed.record("drained", bed.wait(bed.options.limit, lambda: all(max(voters(one)) <= 3 for one in user_shards(cluster))))
    bed.record("seconds of draining", time.monotonic() - started)
    started = time.monotonic()
    bed.wait(bed.options.limit, lambda: len(user_shards(cluster)) <= max(3, bed.figures["shards before the growth"]))
    bed.record("seconds of waiting for merges", time.monotonic() - started)
    bed.record("shards after the merges", len(user_shards(cluster)))
    finish(clients)
    bed.record("failed requests during the drain and merges", sum(client.failed for client in clients))
    # The earlier rate was measured without pauses, in which a cluster would catch up on its compactions.
    clients = bed.start_load(cluster)
    bed.record("share of the rate before the growth", bed.measure(bed.options.before).rate / before)
    finish(clients)
    control = bed.start_cluster()
    bed.fill(control, bed.keys)
    bed.start_load(control)
    bed.wait(bed.options.before)
    peak, never_grown = alternate(bed, cluster, control)
    bed.record("share of the rate of a cluster that never grew", peak / never_grown)


def hot_range(bed: Testbed) -> None:
    """Moves all load from the first quarter of the keys to the third."""
    cluster = bed.start_cluster()
    bed.grow(cluster, bed.options.nodes)
    quarters = [Keys(bed.keys.count // 4, f"bench/{number}/") for number in range(4)]
    for keys in quarters:
        bed.fill(cluster, keys)
    bed.start_load(cluster, quarters[0])
    before = bed.record("ops/s before the move", bed.measure(bed.options.before).rate)
    moved = time.monotonic()
    bed.start_load(cluster, quarters[2])
    after = bed.measure(max(bed.options.window, moved + bed.options.seconds - time.monotonic()))
    bed.record("share of that rate at the end", after.rate / before)
    bed.record("seconds to 0.9 of that rate", seconds_to_reach(bed.rates(moved), 0.9 * before))


def sizes(bed: Testbed) -> None:
    """Gives each shard on the first node a hundred times the data of the others, and waits for rebalancing."""
    prefixes = [f"bench/{number:04}/" for number in range(bed.options.shards)]
    cluster = bed.start_cluster(*(f"--split-at={prefix}" for prefix in prefixes[1:]))
    configure(cluster, undo_window_ms=0)
    bed.grow(cluster, bed.options.nodes)
    bed.wait(bed.options.before)
    configure(cluster, rebalance=0)
    weights = [100 if 1 in voters(shard) else 1 for shard in user_shards(cluster)]
    for prefix, weight in zip(prefixes, weights, strict=True):
        bed.fill(cluster, Keys(max(1, bed.keys.count * weight // sum(weights)), prefix))

    def imbalance() -> float:
        held = node_mib(cluster, user_shards(cluster))
        return max(held) / statistics.mean(held)

    bed.record("fullest node / mean, before", imbalance())
    for setting in ["undo_window_ms", "rebalance"]:
        cluster.run("config", "reset", setting)
    bed.wait(bed.options.seconds)
    bed.record("fullest node / mean", imbalance())


def quotas(bed: Testbed) -> None:
    """Gives the last node twice the quota, and then counts layout changes under constant load."""
    cluster = bed.start_cluster()
    bed.grow(cluster, bed.options.nodes - 1)
    bed.add_node(cluster, quota_factor=2)
    bed.fill(cluster, bed.keys)
    bed.start_load(cluster)
    window = bed.measure(bed.options.seconds)
    bed.record("ops/s", window.rate)
    bed.record("CPU use of the larger node / mean of the others", window.cores[-1] / statistics.mean(window.cores[:-1]))
    if bed.options.steady:
        bed.record("ops/s after the steady phase", bed.measure(bed.options.steady).rate)
        bed.record("intervals with a layout change", sum(changed > window.end for changed in bed.changes))


def hot_key(bed: Testbed) -> None:
    """Sends all load to one key, and prints the cluster's explanation."""
    cluster = bed.start_cluster()
    bed.grow(cluster, bed.options.nodes)
    bed.fill(cluster, bed.keys)
    before = user_shards(cluster)
    bed.start_load(cluster, Keys(1))
    bed.record("ops/s", bed.measure(bed.options.seconds).rate)
    bed.record("splits", len({one["id"] for one in user_shards(cluster)} - {one["id"] for one in before}))
    subprocess.run(cluster.command("why", "shard", before[0]["id"], "-otable"), check=True)
    # The exit code of `doctor` reflects its findings.
    subprocess.run(cluster.command("doctor", "-otable"), check=False)


def measure_whole_run(bed: Testbed, cluster: Cluster) -> None:
    before = cluster.cpu_seconds()
    clients = bed.start_load(cluster)
    bed.record("ops/s at the end", bed.measure(bed.options.seconds).rate)
    reports = finish(clients)
    bed.record("ops/s", sum(report["ops_per_s"] for report in reports))
    bed.record("µs of the nodes' CPU per op", (cluster.cpu_seconds() - before) * 1e6 / sum(one["ops"] for one in reports))
    bed.record("shards", len(user_shards(cluster)))


def many_shards(bed: Testbed) -> None:
    """Compares numbers of shards on three nodes."""
    measure_whole_run(bed, start_by_hand(bed, 3, bed.options.shards))


def no_quotas(bed: Testbed) -> None:
    """Saturates three nodes that share the machine's cores, where a split gains nothing."""
    cluster = bed.start_cluster()
    bed.fill(cluster, bed.keys)
    measure_whole_run(bed, cluster)


def add_common_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--nomad", action="append", required=True, help="an executable to measure; can be repeated")
    add("--driver", help="the executable that generates the load, instead of the measured one")
    add("--rounds", type=int, default=1, help="runs of each variant")
    add("--load", choices=["puts", "gets", "redis", "large"], default="puts", help="`large` puts values of 16 KiB")
    add("--quota", type=float, default=0.2, help="cores per node; 0 is unlimited")
    add("--memory-mib", type=int, default=2048, help="each node's memory limit, including its page cache")
    add("--processes", type=int, default=0, help="client processes; 0 is one for each node of the largest cluster")
    add("--clients", type=int, default=0, help="clients per process; 0 is 128, or 16 for `large`")
    add("--keys", type=int, default=100_000, help="the number of keys")
    add("--mib", type=int, default=0, help="the size of the data, which overrides --keys")
    add("--value-bytes", type=int, default=256, help="the size of a value")
    add("--half-random", action=argparse.BooleanOptionalAction, default=False, help="use values that compress to half")
    add("--before", type=float, default=70, help="seconds of the phase before a change")
    add("--seconds", type=float, default=90, help="seconds of the main phase")
    add("--window", type=float, default=45, help="seconds at the end of a phase that give its rate")
    add("--interval", type=float, default=5, help="seconds between the lines of the timeline")
    add("--details", action=argparse.BooleanOptionalAction, help="add each node's CPU time by class, and the migrations")
    add("--set", action="append", default=[], metavar="NAME=VALUE", help="a cluster setting; can be repeated")
    add("--logs", type=Path, help="a folder in which to keep the nodes' logs")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="name", required=True)

    def command(name: str, run: Callable[..., None], **defaults: object) -> Callable[..., object]:
        formatter = argparse.ArgumentDefaultsHelpFormatter
        sub = commands.add_parser(name, help=run.__doc__, description=run.__doc__, formatter_class=formatter)
        add_common_options(sub)
        if "nodes" in defaults:
            sub.add_argument("--nodes", type=int, nargs="+", choices=[3, 6, 9, 12], help="cluster sizes to compare")
        if "shards" in defaults:
            sub.add_argument("--shards", type=int, nargs="+", help="shard counts to compare; 0 in `large-data` is automatic")
        if "turns" in defaults:
            sub.add_argument("--turns", type=int, help="the turns of half a second for a cluster, and for its control")
        sub.set_defaults(**{"run": run, "nodes": [3], "shards": [0], "layout": ["auto"], "images": None, **defaults})
        return sub.add_argument

    add = command("out", scale_out, nodes=[6], turns=100)
    add("--layout", nargs="+", choices=["auto", *FIXED_LAYOUTS, "separate"], help="layouts to compare")
    add("--control", choices=FIXED_LAYOUTS, help="a layout that takes turns with `auto` after its growth")
    much_data = {"mib": 2048, "value_bytes": 1024, "half_random": True}
    add = command("growth", growth, nodes=[6], before=240, seconds=240, details=True, **much_data)
    add("--images", type=Path, help="a folder of aged clusters to start from, on the file system of TMPDIR; see the README")
    add("--no-control", action="store_true", help="compare with the rate before the growth instead of a control")
    add("--then", choices=["drain", "rebuild"], help="then drain the new nodes or rebuild a lost one, at half load")
    add("--limit", type=float, default=900, help="the most seconds to wait for that")
    add = command("in", scale_in, nodes=[6], turns=100)
    add("--share", type=float, default=0.4, help="the load during the drain, as a share of the peak of three nodes")
    add("--limit", type=float, default=900, help="the most seconds to wait for the drain, and for the merges")
    add = command("valkey", valkey, nodes=[3, 6], seconds=20)
    add("--replicas", type=int, default=2, help="replicas of each primary")
    command("hot-range", hot_range, nodes=[6], before=90, seconds=105)
    command("sizes", sizes, nodes=[6], shards=[17], quota=0, mib=1024, value_bytes=16384, before=30, seconds=150)
    add = command("quotas", quotas, nodes=[6], quota=0.15, seconds=120)
    add("--steady", type=float, default=600, help="seconds of the steady phase; 0 skips it")
    command("hot-key", hot_key, nodes=[6], seconds=60)
    unlimited = {"quota": 0, "processes": 1, "clients": 256}
    add = command("large-data", large_data, shards=[0], mib=8192, value_bytes=1024, before=20, seconds=60, **unlimited)
    add("--parts", nargs="+", choices=list(PARTS), default=["puts"], help="the parts, which run in the order shown here")
    add("--rate", type=float, default=2000, help="puts/s during all parts but `puts`")
    add("--absence", type=float, default=300, help="seconds for which the follower is down")
    command("many-shards", many_shards, shards=[1, 64], load="gets", seconds=60, **unlimited)
    command("no-quotas", no_quotas, seconds=300, **unlimited)

    options = parser.parse_args()
    if min(options.rounds, options.before, options.seconds, options.window, options.interval) <= 0:
        parser.error("--rounds and all durations must be positive")
    if options.quota and options.quota < 0.05:
        parser.error("--quota must be 0 or at least 0.05")
    if not all("=" in setting for setting in options.set):
        parser.error("--set needs NAME=VALUE")
    if "turns" in options and options.turns < 1:
        parser.error("--turns must be positive")
    if options.name == "out" and options.control and "auto" not in options.layout:
        parser.error("--control needs the layout `auto`")
    if "leaders" in [*options.layout, vars(options).get("control")] and not set(options.nodes) <= {6, 12}:
        parser.error("the layout `leaders` needs 6 or 12 nodes")
    if options.name == "growth" and 3 in options.nodes:
        parser.error("`growth` needs more than 3 nodes")
    if (options.name == "in" or vars(options).get("then")) and options.load == "redis":
        parser.error("`in` and --then do not support --load redis, whose clients would stay on the drained nodes")
    if options.images and options.load == "gets":
        parser.error("--images needs a load of writes")
    if options.load == "large":
        options.value_bytes = 16384
    options.clients = options.clients or (16 if options.load == "large" else 128)
    if options.mib:
        options.keys = options.mib * MIB // (KEY_BYTES + options.value_bytes)
    options.processes = options.processes or max(options.nodes)
    return options


@contextlib.contextmanager
def running(bed: Testbed, title: str) -> Iterator[None]:
    bed.log(title)
    with bed.timeline():
        yield
    finish(bed.clients)
    bed.record("failed requests", sum(client.failed for client in bed.clients))


def run_once(options: argparse.Namespace, title: str, groups: dict[str, Path], stack: contextlib.ExitStack) -> Figures:
    run: Callable[[Testbed], None] = options.run
    of_control: Figures = {}
    if options.images:
        with contextlib.ExitStack() as image_stack:
            source = Testbed(image_stack, options, options.nomad, groups)
            if not image_folder(source).exists():
                with running(source, f"image: {title}"):
                    create_image(source)
    if options.name == "growth" and options.no_control:
        run = functools.partial(growth, control=None)
    elif options.name == "growth":
        # The control ends first, so that the two clusters do not compete for the host.
        with contextlib.ExitStack() as control_stack:
            control = Testbed(control_stack, options, options.nomad, groups)
            with running(control, f"control: {title}"):
                run = functools.partial(growth, control=run_control(control))
        of_control["failed requests of the control"] = control.figures["failed requests"]
    bed = Testbed(stack, options, options.nomad, groups)
    with running(bed, f"{options.name}: {title}"):
        run(bed)
    return bed.figures | of_control


def interrupt(*_: object) -> None:
    # A second signal must not interrupt the cleanup.
    handle_signals(signal.SIG_IGN)
    sys.exit(130)


def handle_signals(handler: Callable[..., None] | signal.Handlers) -> None:
    for number in [signal.SIGINT, signal.SIGTERM, signal.SIGHUP]:
        signal.signal(number, handler)


def main() -> None:
    options = vars(parse_options())
    handle_signals(interrupt)
    dimensions = ["nomad", "layout", "nodes", "shards"]
    with contextlib.ExitStack() as stack:
        groups = own_groups(stack)
        runs: dict[str, Run] = {}
        for values in itertools.product(*(options[name] for name in dimensions)):
            variant = dict(zip(dimensions, values))
            title = ", ".join(f"{name} {variant[name]}" for name in dimensions if len(options[name]) > 1) or variant["nomad"]
            runs[title] = functools.partial(run_once, argparse.Namespace(**options | variant), title, groups)
        compare(options["name"], runs, options["rounds"])


if __name__ == "__main__":
    try:
        main()
    except (ClusterError, OSError, subprocess.SubprocessError) as error:
        sys.exit(f"error: {error}")
