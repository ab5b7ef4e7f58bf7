"""Gives each node of a benchmark its own network namespace. Needs Linux, root and iproute2, and nftables for loss.

A further namespace holds the clients and a bridge, to which each node has a veth pair. The namespaces have no names and
no route to the machine's network. The kernel removes them, with their devices and firewall rules, when their last
process ends.
"""

import contextlib
import os
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass

from local_cluster import Network

# The namespace of the calling thread.
CURRENT = "/proc/thread-self/ns/net"
SUBNET = "10.77.0"
CLIENT_HOST = f"{SUBNET}.254"


@contextlib.contextmanager
def inside(namespace: int | None) -> Iterator[None]:
    """Moves the calling thread into the namespace with this file descriptor, or into a new one."""
    with open(CURRENT, "rb") as previous:
        if namespace is None:
            os.unshare(os.CLONE_NEWNET)
        else:
            os.setns(namespace, os.CLONE_NEWNET)
        try:
            yield
        finally:
            os.setns(previous.fileno(), os.CLONE_NEWNET)


def ip(*commands: str) -> None:
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


@dataclass
class Namespaces(Network):
    # The file descriptor of each node's namespace.
    nodes: list[int]

    def host(self, number: int) -> str:
        return f"{SUBNET}.{number + 1}"

    def at_node(self, number: int) -> contextlib.AbstractContextManager[None]:
        return inside(self.nodes[number])

    def drop_packets(self, share: float) -> None:
        """Makes each node drop this share of the packets that it receives."""
        for number in range(len(self.nodes)):
            self.drop(number, f"numgen random mod 1000000 < {round(share * 1_000_000)}")

    def drop(self, number: int, packets: str) -> None:
        """Makes a node drop the incoming packets that match this nftables expression."""
        rule = f'iifname "uplink" {packets} drop'
        table = f"table ip loss {{\nchain input {{\ntype filter hook input priority 0\n{rule}\n}}\n}}\n"
        with self.at_node(number):
            subprocess.run(["nft", "-f", "-"], input=table, text=True, check=True)

    def limit_links(self, bits_per_second: int) -> None:
        """Limits the rate from each node to each other node. A link queues up to 100 ms of traffic."""
        commands = ["qdisc add dev uplink root handle 1: htb"]
        for peer in range(len(self.nodes)):
            link = f"1:{peer + 1}"
            commands += [
                f"class add dev uplink parent 1: classid {link} htb rate {bits_per_second}bit burst 32k cburst 32k quantum 1500",
                f"qdisc add dev uplink parent {link} bfifo limit {bits_per_second // 80}",
                f"filter add dev uplink parent 1: protocol ip u32 match ip dst {self.host(peer)} flowid {link}",
            ]
        for number in range(len(self.nodes)):
            with self.at_node(number):
                subprocess.run(["tc", "-batch", "-"], input="\n".join(commands), text=True, check=True)

    def received_bytes(self, number: int) -> int:
        with self.at_node(number), open("/proc/thread-self/net/dev") as devices:
            return int(devices.read().partition("uplink:")[2].split()[0])


def enter_namespaces(stack: contextlib.ExitStack, nodes: int) -> Namespaces:
    """Creates the network, and keeps the calling thread in the namespace of the clients as long as `stack` lasts."""
    network = Namespaces([])
    stack.enter_context(inside(None))
    ip("link set lo up", "link add switch type bridge", f"address add {CLIENT_HOST}/24 dev switch", "link set switch up")
    for number in range(nodes):
        with inside(None):
            network.nodes.append(stack.enter_context(open(CURRENT, "rb")).fileno())
        peer = f"uplink netns /proc/{os.getpid()}/fd/{network.nodes[number]}"
        ip(f"link add node{number} type veth peer name {peer}", f"link set node{number} master switch up")
        with network.at_node(number):
            ip("link set lo up", f"address add {network.host(number)}/24 dev uplink")
            # Without this, a batch of UDP datagrams crosses the link as one packet, and is dropped as one.
            ip("link set uplink gso_max_segs 1 up")
    return network
