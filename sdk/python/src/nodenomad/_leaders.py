"""A cache of leader hints, which lets a call go to a node that need not forward it.

A hint only chooses among the discovered gateways, and only for a first attempt. Every node serves all keys, so a wrong
hint costs one hop, and the response corrects it.
"""

import bisect
import contextlib
import operator
import random
import threading
from collections.abc import Iterable
from typing import Any, NamedTuple

from google.protobuf.message import DecodeError

from ._proto import collections_pb2, kv_pb2
from ._runtime import Metadata, Trailers

HINTS_MAX = 4096
WANTS_HINTS: Metadata = (("nomad-leader-hints", "1"),)
_KEYED_WRITES = (
    kv_pb2.PutRequest,
    kv_pb2.DeleteRequest,
    kv_pb2.IncrRequest,
    kv_pb2.ExpireRequest,
    collections_pb2.CollectionUpdateRequest,
)
_START = operator.attrgetter("start")


def routing_key(request: Any) -> bytes | None:
    """Returns the key whose leader executes a request, if there is one."""
    # A failing `isinstance` is slow for a message class.
    if type(request) is kv_pb2.GetRequest:
        return None if request.consistency == kv_pb2.CONSISTENCY_STALE else request.key
    if type(request) is kv_pb2.SnapshotRequest:
        return request.reading[0].start if request.reading else None
    if type(request) is kv_pb2.TxnRequest:
        return request.then[0].key if request.then else None
    if type(request) is kv_pb2.GetManyRequest:
        return request.keys[0] if request.keys else None
    if type(request) is collections_pb2.CollectionReadRequest:
        return None if request.local else request.key
    return request.key if type(request) in _KEYED_WRITES else None


class _Hint(NamedTuple):
    start: bytes
    end: bytes
    node: str

    def ends_after(self, key: bytes) -> bool:
        return not self.end or self.end > key


class Leaders:
    """Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # Sorted, and without overlaps.
        self._hints: list[_Hint] = []
        # The gateways of the discovered nodes, by name.
        self._addresses: dict[str, str] = {}

    def set_nodes(self, gateways: Iterable[kv_pb2.Gateway]) -> None:
        self._addresses = {gateway.node: gateway.address for gateway in gateways}

    def address(self, key: bytes) -> str:
        """Returns the gateway of the key's leader, or an empty string."""
        if not self._hints:
            return ""
        with self._lock:
            index, found = self._find(key)
            return self._addresses.get(self._hints[index].node, "") if found else ""

    def learn(self, message: kv_pb2.LeaderHint) -> None:
        """Replaces the hints that overlap the new one. A full cache drops a random hint."""
        hint = _Hint(message.start, message.end, message.node)
        if not hint.ends_after(hint.start):
            return
        with self._lock:
            first = end = self._find(hint.start)[0]
            while end < len(self._hints) and hint.ends_after(self._hints[end].start):
                end += 1
            self._hints[first:end] = [hint]
            if len(self._hints) > HINTS_MAX:
                del self._hints[random.randrange(len(self._hints))]

    def learn_from(self, trailers: Trailers) -> None:
        for name, value in trailers:
            if name == "nomad-leader-bin" and isinstance(value, bytes):
                with contextlib.suppress(DecodeError):
                    self.learn(kv_pb2.LeaderHint.FromString(value))

    def forget(self, key: bytes) -> None:
        with self._lock:
            index, found = self._find(key)
            if found:
                del self._hints[index]

    def _find(self, key: bytes) -> tuple[int, bool]:
        """Returns the position of the first hint that ends after the key, and whether that hint contains the key."""
        index = bisect.bisect_right(self._hints, key, key=_START)
        return (index - 1, True) if index and self._hints[index - 1].ends_after(key) else (index, False)
