"""Liveness probes, which end the attempts at a frozen or unreachable gateway before their timeout.

A shorter attempt timeout would repeat the requests of a node that is merely slow. Instead, a gateway that has attempts
pending and has stopped responding gets a health check on its gRPC connection. A node answers that without a
quorum, and outside the user's rate limit. The gateway is silent if the probe stays unanswered while another gateway
answers a later one, which rules out a pause of the client or of its network.

Only attempts that can be repeated are abandoned, and only one per call. A wrong verdict thus costs one attempt.

The library ends a blocking call only if its channel closes, and its futures start a thread for each call. The attempts
are therefore abandoned together, and only while no *patient* request, which must not be ended, uses the channel. That
includes the attempts on the gateway's `Multiplex` streams.
"""

import contextlib
import threading
from collections.abc import Callable
from typing import Protocol

from google.protobuf.empty_pb2 import Empty

from ._errors import AttemptError
from ._methods import HEALTH_CHECK
from ._runtime import Channel, Runtime

# A verdict takes at most two intervals and one limit. That is less than the 1.5 s after which the cluster replaces a
# silent leader.
INTERVAL = 0.2
SILENCE_LIMIT = 1.0


class Connection(Protocol):
    channel: Channel

    def reconnect(self) -> None: ...


class Liveness:
    """The monitor of one gateway. Thread-safe.

    `other` returns another gateway that is in use, if there is one. `on_silence` reports a verdict.
    """

    def __init__(
        self,
        runtime: Runtime,
        gateway: Connection,
        other: Callable[[], Connection | None],
        on_silence: Callable[[], object],
    ) -> None:
        self._runtime = runtime
        self._gateway = gateway
        self._other = other
        self._on_silence = on_silence
        # Reentrant, because the garbage collector can close a stream at any point.
        self._lock = threading.RLock()
        # Whether each request in progress is patient.
        self._pending: dict[object, bool] = {}
        self._responses = 0
        self._monitoring = False
        self._suspect = False

    @property
    def is_idle(self) -> bool:
        return not self._pending

    def track(self, request: object, *, patient: bool) -> None:
        """Registers a request that uses the channel. The caller must call `untrack`."""
        with self._lock:
            if not patient and not self._monitoring:
                self._runtime.spawn("liveness", self._monitor)
                self._monitoring = True
            self._pending[request] = patient

    def untrack(self, request: object) -> None:
        with self._lock:
            self._pending.pop(request, None)

    def record_response(self) -> None:
        with self._lock:
            self._responses += 1
            self._suspect = False

    def record_cancellation(self) -> None:
        """Makes the monitor probe once more, so that callers with short time limits also stop using a frozen node."""
        self._suspect = True

    async def _monitor(self) -> None:
        """Runs until it finds no attempt to abandon."""
        while True:
            responses = self._responses
            if await self._runtime.closed.wait(INTERVAL):
                return
            with self._lock:
                if all(self._pending.values()) and not self._suspect:
                    self._monitoring = False
                    return
                self._suspect = False
            if self._responses == responses and await self._misses_probe() and self._responses == responses:
                self._on_silence()
                with self._lock:
                    if not any(self._pending.values()):
                        self._gateway.reconnect()

    async def _misses_probe(self) -> bool:
        ended = self._runtime.signal()

        async def probe() -> None:
            # The timeout outlasts both waits below.
            with contextlib.suppress(AttemptError):
                await self._gateway.channel.call(HEALTH_CHECK, Empty(), 3 * SILENCE_LIMIT, ())
            ended.set()

        self._runtime.spawn("liveness-probe", probe)
        if not await ended.wait(SILENCE_LIMIT) and (other := self._other()):
            with contextlib.suppress(AttemptError):
                await other.channel.call(HEALTH_CHECK, Empty(), SILENCE_LIMIT, ())
                return not ended.is_set()
        return False
