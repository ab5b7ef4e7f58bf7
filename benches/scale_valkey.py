"""Valkey Cluster under the quotas of `scale.py`."""

import binascii
import itertools
import subprocess
from dataclasses import dataclass

from control_groups import Limits
from launcher import free_port, wait_until
from local_cluster import running
from scale_testbed import Keys, Testbed

SLOTS = 16384


@dataclass
class Valkey:
    port: int
    bus_port: int

    def call(self, *args: object) -> str:
        return subprocess.check_output(["valkey-cli", "-e", "-p", str(self.port), *map(str, args)], text=True).strip()

    def wait_for(self, text: str, *args: str) -> None:
        wait_until(f"Valkey to report {text}", lambda: text in self.call(*args))


def start_server(bed: Testbed, node: Limits) -> Valkey:
    server = Valkey(free_port(), free_port())
    folder = bed.new_folder()
    command = [*node.command_prefix(), "valkey-server", "--bind", "127.0.0.1", "--port", str(server.port)]
    command += ["--cluster-enabled", "yes", "--cluster-port", str(server.bus_port), "--cluster-allow-replica-migration", "no"]
    command += ["--dir", str(folder), "--save", "", "--appendonly", "yes", "--appendfsync", "everysec"]
    command += ["--repl-diskless-sync-delay", "0"]
    bed.stack.enter_context(running(command, folder / "valkey.log", "Ready to accept"))
    return server


def valkey(bed: Testbed) -> None:
    """Redis SET on Valkey Cluster. Each quota holds one primary, and replicas of other primaries."""
    count = bed.options.nodes
    nodes = [bed.new_limits() for _ in range(count)]
    slots = [range(SLOTS * number // count, SLOTS * (number + 1) // count) for number in range(count)]
    offsets = range(1 + bed.options.replicas)
    shards = [[start_server(bed, nodes[(number + offset) % count]) for offset in offsets] for number in range(count)]
    for server, other in itertools.combinations(itertools.chain(*shards), 2):
        server.call("CLUSTER", "MEET", "127.0.0.1", other.port, other.bus_port)
    for (primary, *replicas), owned in zip(shards, slots):
        primary.call("CLUSTER", "ADDSLOTSRANGE", owned[0], owned[-1])
        name = primary.call("CLUSTER", "MYID")
        for replica in replicas:
            replica.wait_for(name, "CLUSTER", "NODES")
            replica.call("CLUSTER", "REPLICATE", name)
    for primary, *replicas in shards:
        primary.wait_for("cluster_state:ok", "CLUSTER", "INFO")
        for replica in replicas:
            replica.wait_for("master_link_status:up", "INFO", "replication")
    commands = []
    for (primary, *_), owned in zip(shards, slots):
        # `nomad bench` follows no redirections, so a hash tag keeps each process's keys on its primary.
        tag = next(tag for tag in itertools.count() if binascii.crc_hqx(b"%d" % tag, 0) % SLOTS in owned)
        commands.append(bed.command(primary.port, Keys(bed.keys.count // count, f"{{{tag}}}")))
    bed.start_clients([commands[number % count] for number in range(bed.options.processes)])
    bed.record("ops/s", bed.measure(bed.options.seconds).rate)
