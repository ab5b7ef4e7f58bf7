"""Liveness probes, which end the attempts at a frozen or unreachable gateway before their timeout.

A shorter attempt timeout would repeat the requests of a node that is merely slow. Instead, a gateway that has attempts
pending and has stopped responding gets a gRPC health check on the same connection. A node answers that without a
quorum, and outside the user's rate limit. The gateway is silent if the probe stays unanswered while another gateway
answers a later one, which rules out a pause of the client or of its network.

Only attempts that can be repeated are abandoned, and only one per call. A wrong verdict thus costs one attempt.

The library ends a blocking call only if its channel closes, and its futures start a thread for each call. The attempts
are therefore abandoned together, and only while no *patient* request, which must not be ended, uses the channel.
"""

import contextlib
import threading
import time
from collections.abc import Callable
from typing import Protocol

import grpc

# A verdict takes at most two intervals and one limit. That is less than the 1.5 s after which the cluster replaces a
# silent leader.
INTERVAL = 0.2
SILENCE_LIMIT = 1.0
_HEALTH_CHECK = "/grpc.health.v1.Health/Check"


class Connection(Protocol):
    channel: grpc.Channel

    def reconnect(self) -> None: ...


class Liveness:
    """The monitor of one gateway. Thread-safe.

    `other` returns another gateway that is in use, if there is one. `on_silence` reports a verdict.
    """

    def __init__(
        self, gateway: Connection, other: Callable[[], Connection | None], on_silence: Callable[[], object]
    ) -> None:
        self._gateway = gateway
        self._other = other
        self._on_silence = on_silence
        self._lock = threading.Lock()
        # Whether each request in progress is patient.
        self._pending: dict[object, bool] = {}
        self._responses = 0
        self._monitoring = False

    def track(self, request: object, *, patient: bool) -> None:
        """Registers a request that uses the channel. The caller must call `untrack`."""
        with self._lock:
            if not patient and not self._monitoring:
                threading.Thread(target=self._monitor, name="nodenomad-liveness", daemon=True).start()
                self._monitoring = True
            self._pending[request] = patient

    def untrack(self, request: object) -> None:
        with self._lock:
            self._pending.pop(request, None)

    def record_response(self) -> None:
        with self._lock:
            self._responses += 1

    def _monitor(self) -> None:
        """Runs until it finds no attempt to abandon."""
        while True:
            responses = self._responses
            time.sleep(INTERVAL)
            with self._lock:
                if all(self._pending.values()):
                    self._monitoring = False
                    return
            if self._responses == responses and self._misses_probe() and self._responses == responses:
                self._on_silence()
                with self._lock:
                    if not any(self._pending.values()):
                        self._gateway.reconnect()

    def _misses_probe(self) -> bool:
        # A closed channel raises `ValueError`.
        with contextlib.suppress(ValueError, grpc.RpcError), contextlib.ExitStack() as cleanup:
            ended = threading.Event()
            probe = _health_check(self._gateway).future(b"")
            cleanup.callback(probe.cancel)
            probe.add_done_callback(lambda _: ended.set())
            if not ended.wait(SILENCE_LIMIT) and (other := self._other()):
                _health_check(other)(b"", timeout=SILENCE_LIMIT)
                return not ended.is_set()
        return False


def _health_check(gateway: Connection) -> "grpc.UnaryUnaryMultiCallable[bytes, bytes]":
    return gateway.channel.unary_unary(_HEALTH_CHECK)
