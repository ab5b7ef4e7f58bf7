"""Retries with exponential backoff that never apply a write twice.

A read can always be repeated. A write is *in doubt* once an attempt has ended without proof that it changed nothing.
From then on, the write is repeated only with the same `WriteId`, until it succeeds or a node reports a conclusive
error. If the deadline passes first, or no retry can end the doubt, the caller gets `UnknownOutcomeError`.

An ID is private to its user, and a new context can belong to another user. A write in doubt therefore keeps its token.
A cancelled write is never sent again, so it is applied at most once, and it releases its ID like any other.
"""

import asyncio
import time
import zlib
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol, Self

import grpc
from google.protobuf.message import Message

from ._breaker import backoff
from ._errors import AttemptError, ConflictError, Error, ResourceExhaustedError, UnknownOutcomeError
from ._gateway import Gateway
from ._hooks import Call, Hooks, notify
from ._leaders import WANTS_HINTS, routing_key
from ._methods import GATEWAYS, SNAPSHOT
from ._multiplex_protocol import MAX_MESSAGE_BYTES
from ._pool import Pool
from ._proto import error_pb2, kv_pb2
from ._runtime import Metadata, Method, Runtime, Serializable
from ._write_ids import WriteIds

# The longest deadline that a node accepts is 60 s, and gRPC rounds deadlines up.
_MAX_ATTEMPT_TIMEOUT = 59.0
_WRITE_ID_BYTES = 64
_GZIP_MIN_BYTES = 64 << 10
_GZIP_SAMPLE_BYTES = 4096


class _HasWriteId(Serializable, Protocol):
    @property
    def id(self) -> kv_pb2.WriteId: ...


# Makes one attempt at a gateway, with a timeout in seconds.
type Send[T] = Callable[[Gateway, float], Awaitable[T]]


class Deadline:
    """The time limits of a call and of each of its attempts."""

    def __init__(self, timeout: float, attempt_timeout: float | None) -> None:
        if not 0 < timeout < float("inf"):
            raise ValueError("the timeout must be positive and finite")
        self.at = time.monotonic() + timeout
        self.per_attempt = min(attempt_timeout or timeout / 2, _MAX_ATTEMPT_TIMEOUT)
        # The calls of a transaction share a deadline, and stay with the gateway that has responded last.
        self.sticky = False
        self.gateway: Gateway | None = None

    @property
    def remaining(self) -> float:
        return self.at - time.monotonic()


class _Attempts:
    """The attempts of one call. The end of its `with` block reports the call to the hooks."""

    def __init__(
        self,
        retrier: Retrier,
        method: str,
        deadline: Deadline,
        *,
        prefer: Gateway | None = None,
        request: object = None,
    ) -> None:
        # Whether each attempt waits for its timeout, even at a silent gateway.
        self.patient = False
        # Whether to compress the request.
        self.gzip = False
        self._prefer = prefer or deadline.gateway
        self._key = routing_key(request)
        self._leaders = None if self._key is None else retrier.pool.leaders
        self._count = 0
        self._began = time.monotonic()
        self._retrier = retrier
        self._method = method
        self._deadline = deadline
        self._gateway: Gateway | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        if self._retrier.hooks and (error is None or isinstance(error, Error)):
            call = Call(self._method, time.monotonic() - self._began, self._count, error)
            notify(self._retrier.hooks, lambda hook: hook.on_call(call))

    def select_gateway(self) -> Awaitable[Gateway]:
        prefer = None if self._count else self._prefer
        if self._leaders and self._key is not None:
            if self._count == 0:
                prefer = prefer or self._retrier.pool.at(self._leaders.address(self._key))
            elif self._count == 1:
                # The hint may have caused the failure.
                self._leaders.forget(self._key)
        return self._retrier.pool.acquire(self._deadline.at, self._gateway, prefer=prefer)

    def send[Request: Serializable, Response: Message](
        self, gateway: Gateway, method: Method[Request, Response], request: Request, metadata: Metadata
    ) -> Awaitable[Response]:
        async def exchange(gateway: Gateway, limit: float) -> Response:
            if self._count == 1 and self._retrier.multiplexing:
                ends_at = time.monotonic() + limit
                if (response := await gateway.multiplexer.call(method, request, limit)) is not None:
                    return response
                limit = max(0.001, ends_at - time.monotonic())
            on_trailers = self._leaders.learn_from if self._leaders else None
            headers = metadata + WANTS_HINTS if on_trailers else metadata
            return await gateway.channel.call(method, request, limit, headers, self.gzip, on_trailers)

        return self.make(gateway, exchange)

    async def repeat[T](self, attempt: Callable[[Gateway], Awaitable[T]]) -> T:
        """Makes attempts that are always safe to repeat."""
        with self:
            while True:
                try:
                    return await attempt(await self.select_gateway())
                except AttemptError as error:
                    if not error.retryable or not await self.back_off(error):
                        raise error.public() from None

    async def make[T](self, gateway: Gateway, send: Send[T]) -> T:
        self._count += 1
        self._gateway = gateway
        began = time.monotonic()
        channel = gateway.channel
        try:
            gateway.liveness.track(self, patient=self.patient)
            response = await send(gateway, max(0.001, min(self._deadline.per_attempt, self._deadline.at - began)))
        except AttemptError as cause:
            error = cause
        except asyncio.CancelledError:
            gateway.liveness.record_cancellation()
            raise
        else:
            self._retrier.pool.record(gateway, self._method, began, None)
            if self._deadline.sticky:
                self._deadline.gateway = gateway
            return response
        finally:
            gateway.liveness.untrack(self)
        if gateway.channel is not channel and error.status == grpc.StatusCode.CANCELLED and error.report is None:
            self.patient = True
            error = AttemptError(gateway.address, grpc.StatusCode.DEADLINE_EXCEEDED, "no response to a liveness probe")
        self._retrier.pool.record(gateway, self._method, began, error)
        raise error

    async def back_off(self, error: AttemptError) -> bool:
        """Waits before the next attempt. Returns false if there is no time for one."""
        return await self._retrier.pause(max(backoff(self._count), error.retry_after), self._deadline)


class Retrier:
    """Executes the calls of any service. Thread-safe."""

    def __init__(
        self,
        runtime: Runtime,
        pool: Pool,
        ids: WriteIds,
        hooks: Sequence[Hooks],
        timeout: float,
        attempt_timeout: float | None,
        *,
        gzip: bool,
        multiplexing: bool,
    ) -> None:
        self.runtime = runtime
        self.pool = pool
        self.hooks = hooks
        self.multiplexing = multiplexing
        # The code of the transaction functions that have conflicted.
        self.conflicted_functions: set[object] = set()
        self._ids = ids
        self._timeout = timeout
        self._attempt_timeout = attempt_timeout
        self._gzip = gzip

    def deadline(self, timeout: float | None, *, lengthy: bool = False) -> Deadline:
        """One attempt of a `lengthy` call can take the whole timeout, because a retry would start the work again."""
        timeout = self._timeout if timeout is None else timeout
        return Deadline(timeout, timeout if lengthy else self._attempt_timeout)

    async def pause(self, delay: float, deadline: Deadline) -> bool:
        """Waits before a retry. Returns false at once if the deadline would pass."""
        if delay >= deadline.remaining:
            return False
        await self.runtime.closed.wait(delay)
        return True

    def read[Request: Serializable, Response: Message](
        self, method: Method[Request, Response], request: Request, deadline: Deadline
    ) -> Awaitable[Response]:
        """Sends a request that is always safe to repeat."""
        attempts = _Attempts(self, method.name, deadline, request=request)
        return attempts.repeat(lambda gateway: attempts.send(gateway, method, request, gateway.metadata))

    async def repeat[T](self, method: str, send: Send[T], deadline: Deadline, *, prefer: Gateway | None = None) -> T:
        attempts = _Attempts(self, method, deadline, prefer=prefer)
        return await attempts.repeat(lambda gateway: attempts.make(gateway, send))

    async def snapshot(self, deadline: Deadline) -> int:
        return (await self.request_snapshot(kv_pb2.SnapshotRequest(), deadline)).at

    async def request_snapshot(self, request: kv_pb2.SnapshotRequest, deadline: Deadline) -> kv_pb2.SnapshotResponse:
        response = await self.read(SNAPSHOT, request, deadline)
        if response.at:
            self._ids.observe(response.at)
        return response

    async def write[Response: Message, Write: _HasWriteId](
        self,
        method: Method[Write, Response],
        request: Write,
        deadline: Deadline,
        *,
        retry_conflicts: bool = True,
    ) -> Response:
        """Sends `request`, whose ID this method sets, until its outcome is known or the deadline has passed.

        If the response has a field `ts`, it must be 0 or the timestamp of the write.
        """
        gzip = self._check_size(request)
        with _Attempts(self, method.name, deadline, request=request) as attempts:
            attempts.gzip = gzip
            while True:
                gateway = await attempts.select_gateway()
                if not self._ids.fresh:
                    self._ids.observe((await self.read(GATEWAYS, kv_pb2.GatewaysRequest(), deadline)).seen)
                    # The gateway may have failed or been retired meanwhile.
                    gateway = await attempts.select_gateway()
                request.id.CopyFrom(self._ids.allocate())
                try:
                    response = await self._resolve(attempts, gateway, method, request)
                except AttemptError as error:
                    failure = error
                else:
                    if ts := getattr(response, "ts", 0):
                        self._ids.observe(ts)
                    return response
                finally:
                    self._ids.release(request.id)
                public = failure.public()
                retry = retry_conflicts if isinstance(public, ConflictError) else failure.retryable
                if not retry or not await attempts.back_off(failure):
                    raise public

    async def write_without_id[Request: Serializable, Response: Message](
        self, method: Method[Request, Response], request: Request, deadline: Deadline
    ) -> Response:
        """Repeats a write only after a node has reported that nothing changed."""
        gzip = self._check_size(request)
        with _Attempts(self, method.name, deadline) as attempts:
            attempts.patient = True
            attempts.gzip = gzip
            while True:
                gateway = await attempts.select_gateway()
                try:
                    return await attempts.send(gateway, method, request, gateway.metadata)
                except AttemptError as error:
                    if not error.changed_nothing:
                        raise _unknown_outcome(error, error.report.transaction if error.report else "") from None
                    if not error.retryable or not await attempts.back_off(error):
                        raise error.public() from None

    async def write_idempotent[Request: Serializable, Response: Message](
        self, method: Method[Request, Response], request: Request, deadline: Deadline, *, prefer: Gateway | None = None
    ) -> Response:
        """Sends a write that is safe to repeat. The first attempt goes to `prefer`, if that gateway is ready."""
        doubt: AttemptError | None = None

        async def send(gateway: Gateway, limit: float) -> Response:
            nonlocal doubt
            try:
                return await gateway.channel.call(method, request, limit, gateway.metadata)
            except AttemptError as error:
                doubt = doubt if error.changed_nothing else error
                raise

        try:
            return await self.repeat(method.name, send, deadline, prefer=prefer)
        except Error as cause:
            if doubt:
                raise _unknown_outcome(doubt, "") from cause
            raise

    def _check_size(self, request: Serializable) -> bool:
        """Refuses a request that gRPC would not send. Returns whether the request is worth compressing."""
        encoded = request.SerializeToString()
        if len(encoded) + _WRITE_ID_BYTES > MAX_MESSAGE_BYTES:
            raise ResourceExhaustedError(f"the request is larger than {MAX_MESSAGE_BYTES >> 20} MiB", code="too_large")
        if not self._gzip or len(encoded) < _GZIP_MIN_BYTES:
            return False
        middle = len(encoded) // 2
        return len(zlib.compress(encoded[middle : middle + _GZIP_SAMPLE_BYTES], 1)) < 0.9 * _GZIP_SAMPLE_BYTES

    async def _resolve[Response: Message, Write: _HasWriteId](
        self, attempts: _Attempts, gateway: Gateway, method: Method[Write, Response], request: Write
    ) -> Response:
        """Sends one write ID. Raises `AttemptError` only if that ID has not been applied and never will be."""
        transaction = ""
        metadata = gateway.metadata
        while True:
            try:
                return await attempts.send(gateway, method, request, metadata)
            except AttemptError as error:
                failure = error
            if report := failure.report:
                if report.seen:
                    self._ids.observe(report.seen)
                if report.conclusive or (failure.changed_nothing and not request.id.retry):
                    raise failure
                transaction = report.transaction or transaction
                if report.outcome == error_pb2.OUTCOME_UNKNOWN and not report.retryable:
                    raise _unknown_outcome(failure, transaction)
            request.id.retry = True
            if not await attempts.back_off(failure):
                raise _unknown_outcome(failure, transaction)
            try:
                gateway = await attempts.select_gateway()
            except Error as cause:
                raise _unknown_outcome(failure, transaction) from cause


def _unknown_outcome(last: AttemptError, transaction: str) -> UnknownOutcomeError:
    return UnknownOutcomeError(
        "the write may or may not have been applied",
        reason=last.report.reason if last.report else "",
        because=[str(last)],
        hint=f"nomad txn outcome {transaction}" if transaction else "",
        request_id=last.report.request_id if last.report else "",
        transaction=transaction,
    )
