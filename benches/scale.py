#!/usr/bin/env python3
"""Measures the throughput while nodes join three saturated nodes, on one machine with a CPU quota for each node.

    cargo build --release --package nodenomad
    benches/scale.py --nomad OLD --nomad target/release/nomad --rounds 3

benches/README.md describes the method. The nodes run under TMPDIR, which must be on a real disk. Needs Linux and
permission to create control groups. With version 2, the script must be alone in its group, so start it with
`systemd-run --user --scope -p Delegate=yes`.
"""

import argparse
import contextlib
import functools
import itertools
import math
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from control_groups import own_groups
from launcher import ClusterError
from local_cluster import MIB, Cluster, disk_bytes
from rounds import Figures, Run, add_output_option, compare, save
from scale_clients import ClientProcess, finish
from scale_image import create_image, image_folder, start_from_image
from scale_rates import (
    CPU_CLASSES,
    Interval,
    between,
    lost_work,
    lowest_rate,
    mean_rate,
    needed_bytes,
    seconds_to_reach,
    seconds_to_recover,
)
from scale_testbed import NEW_NODES, OLD_NODES, Testbed, describe_migration, node_mib, user_shards, voters

KEY_BYTES = len("bench/k000000000000")
DIP_SECONDS = 20
FAILOVER_SECONDS = 15
SENT_BYTES = 'nodenomad_snapshot_bytes_total{direction="sent"}'

# The end of each interval in seconds after the start of the growth, and its rate.
type Timeline = list[tuple[float, float]]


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
    started = bed.growth_started = time.monotonic()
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
    started = bed.growth_started = time.monotonic()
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
    bed.record("seconds to recover", seconds_to_recover(rates, usual, DIP_SECONDS))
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


def timeline(bed: Testbed) -> Timeline:
    """Begins after the clients have started."""
    options = bed.options
    lead = max(0, options.before - options.interval)
    return [(one.end - lead, one.rate) for one in bed.rates(bed.growth_started - lead, lead + options.seconds)]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)

    def add(name: str, default: float, text: str) -> None:
        parser.add_argument(name, type=type(default), default=default, help=f"{text} [default: {default:g}]")

    parser.add_argument("--nomad", action="append", required=True, help="an executable to measure; can be repeated")
    parser.add_argument("--driver", help="the executable that generates the load, instead of the measured one")
    add("--rounds", 1, "runs of each executable")
    add("--nodes", 6, "the nodes after the growth")
    add("--quota", 0.2, "cores per node; 0 is unlimited")
    add("--memory-mib", 2048, "each node's memory limit, including its page cache")
    add("--processes", 0, "client processes; 0 is one for each node after the growth")
    add("--clients", 0, "clients per process; 0 is 128, or 16 for `large`")
    add("--mib", 2048, "the size of the data")
    add("--value-bytes", 1024, "the size of a value")
    add("--before", 240.0, "seconds of load before the growth")
    add("--seconds", 240.0, "seconds of load after its start")
    add("--window", 45.0, "seconds at the end of a phase that give its rate")
    add("--interval", 5.0, "seconds between the lines of the timeline")
    add("--limit", 900.0, "the most seconds to wait for `--then`")
    option, switch = parser.add_argument, argparse.BooleanOptionalAction
    option("--load", choices=["puts", "gets", "redis", "large"], default="puts", help="`large` puts values of 16 KiB")
    option("--half-random", action=switch, default=True, help="use values that compress to half")
    option("--details", action=switch, default=True, help="add each node's CPU time by class, and the migrations")
    option("--set", action="append", default=[], metavar="NAME=VALUE", help="a cluster setting; can be repeated")
    option("--logs", type=Path, help="a folder in which to keep the nodes' logs")
    option("--images", type=Path, help="a folder of aged clusters to start from, on the file system of TMPDIR; see the README")
    option("--no-control", action="store_true", help="compare with the rate before the growth instead of a control")
    option("--then", choices=["drain", "rebuild"], help="then drain the new nodes or rebuild a lost one, at half load")
    add_output_option(parser)

    options = parser.parse_args()
    if min(options.rounds, options.mib, options.before, options.seconds, options.window, options.interval) <= 0:
        parser.error("--rounds, --mib and all durations must be positive")
    if options.quota and options.quota < 0.05:
        parser.error("--quota must be 0 or at least 0.05")
    if not all("=" in setting for setting in options.set):
        parser.error("--set needs NAME=VALUE")
    if options.nodes <= 3:
        parser.error("--nodes must be more than 3")
    if options.then and options.load == "redis":
        parser.error("--then does not support --load redis, whose clients would stay on the removed nodes")
    if options.images and options.load == "gets":
        parser.error("--images needs a load of writes")
    if options.load == "large":
        options.value_bytes = 16384
    options.clients = options.clients or (16 if options.load == "large" else 128)
    options.keys = options.mib * MIB // (KEY_BYTES + options.value_bytes)
    options.processes = options.processes or options.nodes
    return options


@contextlib.contextmanager
def running(bed: Testbed, title: str) -> Iterator[None]:
    bed.log(title)
    with bed.timeline():
        yield
    finish(bed.clients)
    bed.record("failed requests", sum(client.failed for client in bed.clients))


def run_once(
    options: argparse.Namespace, nomad: str, groups: dict[str, Path], timelines: dict[str, Timeline], stack: contextlib.ExitStack
) -> Figures:
    """Replaces the entries of `timelines`."""
    if options.images:
        with contextlib.ExitStack() as image_stack:
            source = Testbed(image_stack, options, nomad, groups)
            if not image_folder(source).exists():
                with running(source, f"image: {nomad}"):
                    create_image(source)
    control_rates = None
    of_control: Figures = {}
    if not options.no_control:
        # The control ends first, so that the two clusters do not compete for the host.
        with contextlib.ExitStack() as control_stack:
            control = Testbed(control_stack, options, nomad, groups)
            with running(control, f"control: {nomad}"):
                control_rates = run_control(control)
        of_control["failed requests of the control"] = control.figures["failed requests"]
        timelines["control"] = timeline(control)
    bed = Testbed(stack, options, nomad, groups)
    with running(bed, f"growth: {nomad}"):
        growth(bed, control_rates)
    timelines["growth"] = timeline(bed)
    return bed.figures | of_control


def interrupt(*_: object) -> None:
    # A second signal must not interrupt the cleanup.
    handle_signals(signal.SIG_IGN)
    sys.exit(130)


def handle_signals(handler: Callable[..., None] | signal.Handlers) -> None:
    for number in [signal.SIGINT, signal.SIGTERM, signal.SIGHUP]:
        signal.signal(number, handler)


def main() -> None:
    options = parse_options()
    handle_signals(interrupt)
    timelines: dict[str, Timeline] = {}
    with contextlib.ExitStack() as stack:
        groups = own_groups(stack)
        runs: dict[str, Run] = {nomad: functools.partial(run_once, options, nomad, groups, timelines) for nomad in options.nomad}
        save(options.output, {"growth": compare("growth", runs, options.rounds)}, timelines=timelines)


if __name__ == "__main__":
    try:
        main()
    except (ClusterError, OSError, subprocess.SubprocessError) as error:
        sys.exit(f"error: {error}")
