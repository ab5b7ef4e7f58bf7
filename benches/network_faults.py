#!/usr/bin/env python3
"""Measures how clients recover when the network of one of three nodes fails partially.

Each scenario starts a cluster in new network namespaces, prints its figures, and checks them. The script needs Linux,
root, iproute2, nftables and the tools of the selected SDKs. `.ci/sdks networks` installs the tools and runs it.

| scenario | fault | requirement |
|---|---|---|
| isolated-leader, isolated-follower | The node and its peers exchange no packets. | Recovery in 5 s; a follower costs no lock. |
| lossy-leader, lossy-follower | The node and its peers lose 30% of their packets. | Recovery in 15 s. |
| mtu-leader, mtu-follower | The node receives no UDP packet above 1,200 bytes. | Recovery in 5 s. |
| slow-links | Each link between nodes carries 20 Mbit/s. | Data is replicated once, and no write fails. |
| operator-cut | Only the clients cannot reach the leader. | `doctor` names the node, and reports no lost quorum. |
| false-alarms | All cores are busy, and 1% of all packets are lost. | No problem is reported, and no request fails. |

After the time for recovery, no request or watch may fail or stall, each client's median latency must be within twice
its usual value, and `status` must name the node. `false-alarms` takes ten minutes, and runs only if it is named.
"""

import argparse
import contextlib
import functools
import json
import math
import os
import re
import signal
import statistics
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from launcher import wait_until
from local_cluster import start_cluster
from namespaces import CLIENT_HOST, enter_namespaces
from network_clients import NODES, Clients, Sample, random_text

LANGUAGES = ("python", "go", "typescript")
# The node with the fault, as a number and by name. Contexts list it first.
FAULTY = 0
FAULTY_NAME = re.compile(r"\bn1\b")
BASELINE_SECONDS = 5
# Together with the time for recovery, this exceeds the TTL of a lock.
RECOVERED_SECONDS = 12
# A request stalls if it takes this much longer than twice the client's usual latency.
STALL_SECONDS = 0.5
LINK_BITS_PER_SECOND = 20_000_000
# Allows for headers, retransmissions and the other writers, but not for a second copy.
COPIES_MAX = 1.5


@dataclass(frozen=True)
class Fault:
    # The nftables expression that selects the packets to drop.
    packets: str
    recovery_seconds: float = 5
    spares_clients: bool = True


FAULTS = {
    "isolated": Fault(""),
    "lossy": Fault("numgen random mod 100 < 30", recovery_seconds=15),
    "mtu": Fault("meta l4proto udp meta length > 1200", spares_clients=False),
}


class Testbed:
    def __init__(self, stack: contextlib.ExitStack, options: argparse.Namespace) -> None:
        self.stack = stack
        self.options = options
        self.network = enter_namespaces(stack, NODES)
        self.cluster = start_cluster(stack, options.nomad, NODES, memory="512MiB", network=self.network)

    def lead_from(self, number: int) -> None:
        launcher = self.cluster.launcher
        launcher.command("config", "set", "balance_leaders", "0")

        def transfer() -> bool:
            others = [shard["id"] for shard in launcher.json("shard", "ls") if shard["leader"] != number + 1]
            for shard in others:
                launcher.command("shard", "lead", str(shard), "--to", str(number + 1))
            return not others

        wait_until("the transfer of all leaders", transfer)

    def start_clients(self) -> Clients:
        clients = Clients(self.stack, self.cluster, FAULTY)
        clients.add_gateways()
        clients.add_cli("cli", self.options.nomad)
        if self.options.old_cli:
            clients.add_cli("old-cli", self.options.old_cli)
        for language in self.options.sdks:
            clients.add_sdk(language)
        wait_until("the first result of every client", clients.is_ready)
        return clients

    def inject(self, fault: Fault) -> None:
        if not fault.spares_clients:
            self.network.drop(FAULTY, fault.packets)
            return
        for number in range(NODES):
            source = f"!= {CLIENT_HOST}" if number == FAULTY else self.network.host(FAULTY)
            self.network.drop(number, f"ip saddr {source} {fault.packets}")

    def terms(self) -> int:
        return sum(max(one["term"] for one in shard["replicas"]) for shard in self.cluster.run("shard", "ls"))


def median_latency(samples: list[Sample]) -> float:
    return statistics.median([math.inf if one.error else one.ended - one.began for one in samples] or [math.inf])


def lost_locks(clients: Clients) -> list[str]:
    lost = [name for name, is_lost in clients.locks.items() if is_lost()]
    print(f"  locks lost: {len(lost)} of {len(clients.locks)}")
    return [f"the lock of {name} was lost" for name in lost]


def failed_requests(series: dict[str, list[Sample]], since: float) -> Iterator[str]:
    for name, samples in series.items():
        recent = [one for one in samples if one.began >= since]
        errors = [one.error for one in recent if one.error]
        slowest = max((one.ended - one.began for one in recent), default=math.inf)
        print(f"  {name:26} {len(errors)} of {len(recent)} failed; the slowest took {slowest:.2f} s")
        if errors:
            yield f"{name}: {errors[0]:.200}"


def partial_failure(testbed: Testbed, *, fault: Fault, is_leader: bool) -> Iterator[str]:
    testbed.lead_from(FAULTY if is_leader else FAULTY + 1)
    clients = testbed.start_clients()
    ready = time.monotonic()
    time.sleep(BASELINE_SECONDS)
    testbed.inject(fault)
    began = time.monotonic()
    deadline = began + fault.recovery_seconds
    time.sleep(fault.recovery_seconds + RECOVERED_SECONDS)
    watches = clients.watches(time.monotonic() - 2 * STALL_SECONDS)
    lost = lost_locks(clients)
    clients.stop()
    if fault == FAULTS["isolated"] and not is_leader:
        yield from lost

    print(f"  {'client':26} {'usual ms':>9} {'later ms':>9} {'back after s':>13} {'failed':>7}")
    for name, samples in (clients.requests | watches).items():
        usual = median_latency([one for one in samples if ready <= one.began and one.ended < began])
        later = median_latency([one for one in samples if one.ended > deadline])
        affected = [one for one in samples if one.began >= ready and one.ended >= began]
        bad = [one for one in affected if one.error or one.ended - one.began > 2 * usual + STALL_SECONDS]
        back = max((one.ended for one in bad), default=began) - began
        print(f"  {name:26} {usual * 1000:9.1f} {later * 1000:9.1f} {back:13.1f} {sum(bool(one.error) for one in bad):7}")
        if math.isinf(usual):
            yield f"{name} did not work before the fault"
        elif back > fault.recovery_seconds:
            yield f"{name} after {back:.1f} s: {bad[-1].error or 'stalled':.200}"
        elif later > 2 * usual:
            yield f"{name} has {later / usual:.1f} times its usual latency"

    statuses = [(at, bool(FAULTY_NAME.search(str(problems)))) for at, problems in clients.statuses if at > began]
    first = min((at for at, is_named in statuses if is_named), default=math.inf)
    named = [is_named for at, is_named in statuses if at > deadline]
    print(f"  status names the node after {first - began:.1f} s, and in {sum(named)} of {len(named)} later samples")
    print(f"  last status: {clients.statuses[-1][1]}")
    if first > deadline or not all(named):
        yield "status does not name the node in time, or not throughout"


def slow_links(testbed: Testbed) -> Iterator[str]:
    cluster = testbed.cluster
    cluster.launcher.command("config", "set", "value_max_bytes", "16MiB")
    testbed.lead_from(FAULTY)
    testbed.network.limit_links(LINK_BITS_PER_SECOND)
    clients = Clients(testbed.stack, cluster, FAULTY)
    clients.add_gateways()
    rows = "".join(json.dumps({"key": f"row/{number:04}", "value": random_text()}) + "\n" for number in range(8000))
    for command, data in (("kv put large -", os.urandom(8 << 20)), ("kv batch", rows.encode())):
        ideal = len(data) * 8 / LINK_BITS_PER_SECOND
        before = testbed.network.received_bytes(FAULTY + 1)
        began = time.monotonic()
        done = subprocess.run(cluster.command(*command.split()), input=data, capture_output=True)
        seconds = time.monotonic() - began
        # Further copies can still be in the leader's log.
        time.sleep(BASELINE_SECONDS)
        copies = (testbed.network.received_bytes(FAULTY + 1) - before) / len(data)
        print(f"  {command}: {seconds:.1f} s, of which the link needs {ideal:.1f} s; {copies:.2f} copies at a follower")
        if done.returncode != 0:
            yield f"`{command}` exited with {done.returncode}: {done.stderr.decode()}"
        elif copies > COPIES_MAX or seconds > 2 * ideal:
            yield f"`{command}` did not run at the rate of the link"
    clients.stop()
    yield from failed_requests(clients.requests, 0)


def operator_cut(testbed: Testbed) -> Iterator[str]:
    testbed.lead_from(FAULTY)
    testbed.network.drop(FAULTY, f"ip saddr {CLIENT_HOST}")
    for command in ("status", "doctor"):
        began = time.monotonic()
        done = subprocess.run(testbed.cluster.command(command), capture_output=True, text=True)
        output = done.stdout + done.stderr
        print(f"  {command} exited with {done.returncode} after {time.monotonic() - began:.1f} s:\n{output}")
        if claim := re.search(r"nomad recover|no quorum|\b0 of \d+ shards have a leader", output):
            yield f"{command} says `{claim[0]}`"
        if command == "doctor" and not re.search(f"cannot reach .*{FAULTY_NAME.pattern}", output):
            yield "doctor does not say which node this machine cannot reach"


def false_alarms(testbed: Testbed) -> Iterator[str]:
    testbed.lead_from(FAULTY)
    clients = testbed.start_clients()
    terms = testbed.terms()
    testbed.network.drop_packets(0.01)
    began = time.monotonic()
    with contextlib.ExitStack() as load:
        for _ in os.sched_getaffinity(0):
            load.callback(load.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"])).kill)
        time.sleep(testbed.options.minutes * 60)
    watches = clients.watches(time.monotonic() - BASELINE_SECONDS)
    yield from lost_locks(clients)
    clients.stop()
    yield from failed_requests(clients.requests | watches, began)
    alarms = Counter(str(problems) for _, problems in clients.statuses if problems)
    elections = testbed.terms() - terms
    print(f"  status reported a problem in {alarms.total()} of {len(clients.statuses)} samples; {elections} elections")
    yield from (f"status reported {count} times: {problems}" for problems, count in alarms.items())
    if elections:
        yield "leadership has moved"


# A scenario yields the requirements that it finds violated.
SCENARIOS: dict[str, Callable[[Testbed], Iterator[str]]] = {
    **{
        f"{name}-{role}": functools.partial(partial_failure, fault=fault, is_leader=role == "leader")
        for name, fault in FAULTS.items()
        for role in ("leader", "follower")
    },
    "slow-links": slow_links,
    "operator-cut": operator_cut,
    "false-alarms": false_alarms,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help="by default, all except false-alarms")
    parser.add_argument("--nomad", required=True, metavar="EXE", help="the executable to test")
    parser.add_argument("--old-cli", metavar="EXE", help="an earlier release, which runs as another client")
    parser.add_argument("--sdks", nargs="*", choices=LANGUAGES, default=LANGUAGES, help="by default, all")
    parser.add_argument("--minutes", type=float, default=10, help="the duration of false-alarms")
    options = parser.parse_args()
    if not set(options.scenarios) <= set(SCENARIOS):
        parser.error(f"the scenarios are {', '.join(SCENARIOS)}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # A runner builds itself at its first start, and cannot download its dependencies inside the namespaces.
    for language in options.sdks:
        subprocess.run([Path(__file__).resolve().parents[1] / "sdk" / language / "run-conformance"], input=b"", check=True)
    failed = []
    for name in options.scenarios or [name for name in SCENARIOS if name != "false-alarms"]:
        print(name, flush=True)
        with contextlib.ExitStack() as stack:
            violations = list(SCENARIOS[name](Testbed(stack, options)))
        print("\n".join(f"  FAILED: {violation}" for violation in violations) or "  passed", flush=True)
        if violations:
            failed.append(name)
    print(f"failed scenarios: {', '.join(failed) or 'none'}")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
