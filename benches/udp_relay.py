"""A slow network link in user space: a UDP relay with delay, random loss and a rate limit."""

import collections
import contextlib
import random
import selectors
import socket
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass

Address = tuple[str, int]

# The IPv4 and UDP headers, which also use the link.
HEADER_BYTES = 28
SOCKET_BUFFER_BYTES = 4 << 20
# The relay handles packets in batches, because waking up for each would take much more CPU time.
TICK_S = 0.001


@dataclass(frozen=True)
class Link:
    """Each direction has this rate and loss, and a drop-tail queue that holds one round trip of data."""

    bits_per_s: float
    round_trip_s: float
    loss: float


class Direction:
    """The packets that are queued or in flight in one direction."""

    def __init__(self, link: Link, seed: int) -> None:
        self.link = link
        self.random = random.Random(seed)
        self.packets: collections.deque[tuple[float, socket.socket, bytes, Address]] = collections.deque()
        self.busy_until = 0.0
        self.delivered_bytes = 0

    def accept(self, now: float, sender: socket.socket, packet: bytes, address: Address) -> None:
        if self.busy_until - now > self.link.round_trip_s or self.random.random() < self.link.loss:
            return
        self.busy_until = max(now, self.busy_until) + (len(packet) + HEADER_BYTES) * 8 / self.link.bits_per_s
        self.packets.append((self.busy_until + self.link.round_trip_s / 2, sender, packet, address))

    def deliver(self, now: float) -> None:
        while self.packets and self.packets[0][0] <= now:
            _, sender, packet, address = self.packets.popleft()
            with contextlib.suppress(BlockingIOError):
                sender.sendto(packet, address)
                self.delivered_bytes += len(packet) + HEADER_BYTES


class Relay:
    """Forwards packets between `port` and a local server. All peers share the link."""

    def __init__(self, server_port: int, link: Link) -> None:
        self.server = ("127.0.0.1", server_port)
        self.inbound, self.outbound = Direction(link, seed=1), Direction(link, seed=2)
        self.selector = selectors.DefaultSelector()
        self.front = self.open(None)
        self.port: int = self.front.getsockname()[1]
        # The server tells its peers apart by their addresses, so each gets its own socket.
        self.backs: dict[Address, socket.socket] = {}

    def open(self, peer: Address | None) -> socket.socket:
        opened = socket.socket(type=socket.SOCK_DGRAM)
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SOCKET_BUFFER_BYTES)
        opened.setblocking(False)
        opened.bind(("127.0.0.1", 0))
        self.selector.register(opened, selectors.EVENT_READ, (opened, peer))
        return opened

    def receive(self, source: socket.socket, peer: Address | None) -> None:
        now = time.monotonic()
        with contextlib.suppress(BlockingIOError):
            while time.monotonic() - now < TICK_S:
                packet, address = source.recvfrom(2048)
                if peer:
                    self.outbound.accept(now, self.front, packet, peer)
                    continue
                if address not in self.backs:
                    self.backs[address] = self.open(address)
                self.inbound.accept(now, self.backs[address], packet, self.server)

    def run(self, stop: threading.Event) -> None:
        while not stop.is_set():
            started = time.monotonic()
            for key, _ in self.selector.select(0):
                self.receive(*key.data)
            for direction in [self.inbound, self.outbound]:
                direction.deliver(time.monotonic())
            time.sleep(max(0.0, started + TICK_S - time.monotonic()))
        for opened in [self.front, *self.backs.values()]:
            opened.close()
        self.selector.close()


@contextlib.contextmanager
def relaying(server_port: int, link: Link) -> Iterator[Relay]:
    relay, stop = Relay(server_port, link), threading.Event()
    thread = threading.Thread(target=relay.run, args=[stop])
    thread.start()
    try:
        yield relay
    finally:
        stop.set()
        thread.join()
