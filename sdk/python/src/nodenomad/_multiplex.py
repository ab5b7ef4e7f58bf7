"""Request batching: concurrent single-key calls to one gateway share a `Multiplex` RPC.

A few calls go alone and at once. While they are in flight, further calls form a group, which leaves at the next
response, or when it is full. The group then holds back later calls until its own first response. If no response comes,
as from a stalled shard, the group leaves after `HOLD_LIMIT`, and the unanswered calls no longer count.

A group carries only first attempts, so each call keeps its own retry loop, write ID, deadline and hooks. First attempts
all have their gateway's token. A group accepts no call once it is being sent, so a read never gets a result from before
its start. test_multiplex.py guards these rules.
"""

import functools
import threading
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Protocol

import grpc
from google.protobuf.message import Message

from ._errors import AttemptError
from ._leaders import WANTS_HINTS, Leaders
from ._methods import DELETE, GET, INCR, MULTIPLEX, PUT
from ._proto import kv_pb2
from ._runtime import Channel, Metadata, Method, Runtime, Serializable, Signal

# Higher than in the other SDKs: with fewer callers, a group costs a Python client more CPU time than it saves.
ALONE_MAX = 16
HOLD_LIMIT = 0.002
# Together, these keep a request below the node's limit of 1 MiB.
GROUP_MAX_CALLS = 128
SHARED_CALL_MAX_BYTES = 7 << 10
# How long calls go alone after a proxy has refused the method.
REFUSAL_PAUSE = 60.0

# The fields of `SingleCall` and `SingleResult`.
_FIELDS: dict[object, str] = {GET: "get", PUT: "put", DELETE: "delete", INCR: "incr"}
_STATUSES = {status.value[0]: status for status in grpc.StatusCode}


class _Gateway(Protocol):
    address: str
    channel: Channel
    metadata: Metadata


@dataclass
class _Counter:
    calls: int = 0


@dataclass(eq=False)
class _Call:
    field: str
    request: kv_pb2.SingleCall
    deadline: float
    done: Signal
    # A response or an `AttemptError`. `None` means that nothing was executed, and that the call must go alone.
    outcome: Any = None


@dataclass
class _Group:
    leave: Signal
    calls: list[_Call] = field(default_factory=list)


class Multiplexer:
    """The groups of one gateway. Thread-safe."""

    def __init__(self, runtime: Runtime, gateway: _Gateway, leaders: Leaders | None) -> None:
        self._runtime = runtime
        self._gateway = gateway
        self._leaders = leaders
        self._lock = threading.Lock()
        # Counts the calls that hold back others. Each group replaces the counter when it leaves.
        self._in_flight = _Counter()
        self._filling: _Group | None = None
        self._paused_until = float("-inf")
        # The calls that have no outcome, and whose callers have not given up.
        self._waiting: set[_Call] = set()

    async def call[Request: Serializable, Response: Message](
        self,
        method: Method[Request, Response],
        request: Request,
        timeout: float,
        alone: Callable[[float], Awaitable[Response]],
    ) -> Response:
        """Makes a first attempt. A call that gives up never cancels its group, because other calls depend on it."""
        name = _FIELDS.get(method)
        if not name or time.monotonic() < self._paused_until or len(method.serialize(request)) > SHARED_CALL_MAX_BYTES:
            return await alone(timeout)
        with self._lock:
            counter = self._in_flight
            call = self._join(name, request, timeout) if self._filling or counter.calls >= ALONE_MAX else None
            if call is None:
                counter.calls += 1
        if call is None:
            try:
                return await alone(timeout)
            finally:
                self._release(counter, 1)
        try:
            if not await call.done.wait(timeout):
                raise AttemptError(self._gateway.address, grpc.StatusCode.DEADLINE_EXCEEDED, "no response in time")
        finally:
            with self._lock:
                self._waiting.discard(call)
        if isinstance(call.outcome, AttemptError):
            raise call.outcome
        response: Response | None = call.outcome
        return await alone(max(0.001, call.deadline - time.monotonic())) if response is None else response

    def close(self) -> None:
        """Ends all calls. The event loop can cancel the task of a group before that task has started."""
        with self._lock:
            calls = list(self._waiting)
        for call in calls:
            self._finish(call, AttemptError.closed(self._gateway.address))

    def _join(self, name: str, request: Any, timeout: float) -> _Call:
        """The caller holds the lock."""
        call = _Call(name, kv_pb2.SingleCall(**{name: request}), time.monotonic() + timeout, self._runtime.signal())
        group = self._filling or _Group(self._runtime.signal())
        if not group.calls:
            self._runtime.spawn("multiplex", functools.partial(self._run, group))
        group.calls.append(call)
        self._waiting.add(call)
        self._filling = group
        if len(group.calls) == GROUP_MAX_CALLS:
            self._filling = None
            group.leave.set()
        return call

    def _release(self, counter: _Counter, calls: int) -> None:
        with self._lock:
            counter.calls -= calls
            if counter is self._in_flight and self._filling:
                self._filling.leave.set()

    def _finish(self, call: _Call, outcome: object) -> None:
        with self._lock:
            if call in self._waiting:
                self._waiting.remove(call)
                call.outcome = outcome
                call.done.set()

    async def _run(self, group: _Group) -> None:
        await group.leave.wait(HOLD_LIMIT)
        with self._lock:
            if self._filling is group:
                self._filling = None
            calls = [call for call in group.calls if call in self._waiting]
            counter = self._in_flight = _Counter(ALONE_MAX)
        holds = True

        def release() -> None:
            nonlocal holds
            if holds:
                holds = False
                self._release(counter, ALONE_MAX)

        error = None
        try:
            if len(calls) > 1:
                await self._send(calls, release)
        except AttemptError as cause:
            error = cause
            if cause.status == grpc.StatusCode.UNIMPLEMENTED:
                self._paused_until = time.monotonic() + REFUSAL_PAUSE
        finally:
            release()
        for call in calls:
            # Each retry loop changes its own error.
            self._finish(call, error and error.copy())

    async def _send(self, calls: list[_Call], on_response: Callable[[], None]) -> None:
        """Delivers results as they arrive, and then raises the error of the calls that got none."""
        gateway = self._gateway
        now = time.monotonic()
        for call in calls:
            # This leaves the node time to report why a call has not finished, as it does with a gRPC deadline.
            remaining = call.deadline - now
            call.request.timeout_ms = max(1, int(1000 * (remaining - min(0.1, remaining / 10))))
        request = kv_pb2.MultiplexRequest(calls=[call.request for call in calls])
        timeout = max(0.001, max(call.deadline for call in calls) - now)
        metadata = gateway.metadata + WANTS_HINTS if self._leaders else gateway.metadata
        reader = gateway.channel.stream(MULTIPLEX, request, metadata, timeout)
        try:
            while (response := await reader.read(timeout)) is not None:
                on_response()
                if self._leaders:
                    for hint in response.leaders:
                        self._leaders.learn(hint)
                for result in response.results:
                    if result.index < len(calls):
                        self._deliver(calls[result.index], result)
        finally:
            reader.cancel()
        raise AttemptError(gateway.address, grpc.StatusCode.UNAVAILABLE, "the response has no result for this call")

    def _deliver(self, call: _Call, result: kv_pb2.SingleResult) -> None:
        kind = result.WhichOneof("result")
        if kind == "error":
            status = _STATUSES.get(result.status, grpc.StatusCode.UNKNOWN)
            self._finish(call, AttemptError(self._gateway.address, status, result.error.error, result.error))
        elif kind == call.field:
            self._finish(call, getattr(result, call.field))
