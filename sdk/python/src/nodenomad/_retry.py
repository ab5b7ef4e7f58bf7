"""Retries with exponential backoff that never apply a write twice.

A read can always be repeated. A write is *in doubt* once an attempt has ended without proof that it changed nothing.
From then on, the write is repeated only with the same `WriteId`, until it succeeds or a node reports a conclusive
error. If the deadline passes first, the caller gets `UnknownOutcomeError`.
"""

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

import grpc

from ._breaker import backoff
from ._errors import AttemptError, ConflictError, Error, ResourceExhaustedError, UnknownOutcomeError
from ._hooks import Call, Hooks, notify
from ._pool import MAX_MESSAGE_BYTES, Gateway, Pool
from ._proto import error_pb2, kv_pb2
from ._write_ids import WriteIds

# The longest deadline that a node accepts is 60 s, and gRPC rounds deadlines up.
_MAX_ATTEMPT_TIMEOUT = 59.0
_WRITE_ID_BYTES = 64

T = TypeVar("T")
WriteRequest = kv_pb2.PutRequest | kv_pb2.DeleteRequest | kv_pb2.IncrRequest | kv_pb2.TxnRequest
Written = TypeVar("Written", kv_pb2.PutResponse, kv_pb2.DeleteResponse, kv_pb2.IncrResponse, kv_pb2.TxnResponse)
# Makes one attempt at a gateway, with a timeout in seconds.
Send = Callable[[Gateway, float], T]


class Deadline:
    """The time limits of a call and of each of its attempts."""

    def __init__(self, timeout: float, attempt_timeout: float | None) -> None:
        if not 0 < timeout < float("inf"):
            raise ValueError("the timeout must be positive and finite")
        self.at = time.monotonic() + timeout
        self.per_attempt = min(attempt_timeout or timeout / 2, _MAX_ATTEMPT_TIMEOUT)

    @property
    def remaining(self) -> float:
        return self.at - time.monotonic()


class _Attempts:
    """The attempts of one call."""

    def __init__(self, pool: Pool, method: str, deadline: Deadline) -> None:
        self.count = 0
        # Whether each attempt waits for its timeout, even at a silent gateway.
        self.patient = False
        self._pool = pool
        self._method = method
        self._deadline = deadline
        self._gateway: Gateway | None = None

    def select_gateway(self) -> Gateway:
        self._gateway = self._pool.acquire(self._deadline.at, avoid=self._gateway)
        return self._gateway

    def make(self, gateway: Gateway, send: Send[T]) -> T:
        self.count += 1
        began = time.monotonic()
        stub = gateway.stub
        try:
            gateway.liveness.track(self, patient=self.patient)
            response = send(gateway, max(0.001, min(self._deadline.per_attempt, self._deadline.remaining)))
        except grpc.RpcError as cause:
            error = AttemptError.from_grpc(gateway.address, cause)
        except AttemptError as cause:
            error = cause
        except ValueError:
            if not gateway.closed and gateway.stub is stub:
                raise
            error = AttemptError(gateway.address, grpc.StatusCode.CANCELLED, "the connection is closed")
        else:
            self._pool.record(gateway, self._method, began, None)
            return response
        finally:
            gateway.liveness.untrack(self)
        if gateway.stub is not stub and error.status == grpc.StatusCode.CANCELLED and error.report is None:
            self.patient = True
            error = AttemptError(gateway.address, grpc.StatusCode.DEADLINE_EXCEEDED, "no response to a liveness probe")
        self._pool.record(gateway, self._method, began, error)
        raise error

    def back_off(self, error: AttemptError) -> bool:
        """Waits before the next attempt. Returns false if there is no time for one."""
        delay = max(backoff(self.count), error.retry_after)
        if delay >= self._deadline.remaining:
            return False
        self._pool.closed.wait(delay)
        return True


class Retrier:
    """Executes calls. Thread-safe."""

    def __init__(
        self, pool: Pool, ids: WriteIds, hooks: Sequence[Hooks], timeout: float, attempt_timeout: float | None
    ) -> None:
        self.pool = pool
        self._ids = ids
        self._hooks = hooks
        self._timeout = timeout
        self._attempt_timeout = attempt_timeout

    def deadline(self, timeout: float | None) -> Deadline:
        return Deadline(self._timeout if timeout is None else timeout, self._attempt_timeout)

    def read(self, method: str, send: Send[T], deadline: Deadline) -> T:
        with self._call(method, deadline) as attempts:
            while True:
                try:
                    return attempts.make(attempts.select_gateway(), send)
                except AttemptError as error:
                    if not error.retryable or not attempts.back_off(error):
                        raise error.public() from None

    def get(self, request: kv_pb2.GetRequest, deadline: Deadline) -> kv_pb2.GetResponse:
        return self.read("Get", lambda g, t: g.stub.Get(request, timeout=t, metadata=self.pool.metadata), deadline)

    def snapshot(self, deadline: Deadline) -> int:
        request, metadata = kv_pb2.SnapshotRequest(), self.pool.metadata
        at = self.read("Snapshot", lambda g, t: g.stub.Snapshot(request, timeout=t, metadata=metadata), deadline).at
        self._ids.observe(at)
        return at

    def txn(self, request: kv_pb2.TxnRequest, deadline: Deadline) -> kv_pb2.TxnResponse:
        metadata = self.pool.metadata
        return self.write("Txn", request, lambda g, t: g.stub.Txn(request, timeout=t, metadata=metadata), deadline)

    def write(self, method: str, request: WriteRequest, send: Send[Written], deadline: Deadline) -> Written:
        """Sends `request`, whose ID this method sets, until its outcome is known or the deadline has passed."""
        if request.ByteSize() + _WRITE_ID_BYTES > MAX_MESSAGE_BYTES:
            raise ResourceExhaustedError(f"the request is larger than {MAX_MESSAGE_BYTES >> 20} MiB", code="too_large")
        # After a conflict, a transaction with a read set must read again. Any other write can be sent again as it is.
        has_read_set = isinstance(request, kv_pb2.TxnRequest) and request.at != 0
        with self._call(method, deadline) as attempts:
            while True:
                gateway = attempts.select_gateway()
                self._refresh_timestamp(deadline)
                request.id.CopyFrom(self._ids.allocate())
                try:
                    response = self._resolve(attempts, gateway, request, send)
                except AttemptError as error:
                    failure = error
                else:
                    if response.ts:
                        self._ids.observe(response.ts)
                    return response
                finally:
                    self._ids.release(request.id)
                public = failure.public()
                retry = not has_read_set if isinstance(public, ConflictError) else failure.retryable
                if not retry or not attempts.back_off(failure):
                    raise public

    def write_without_id(self, method: str, send: Send[T], deadline: Deadline) -> T:
        """Repeats a write only after a node has reported that nothing changed."""
        with self._call(method, deadline) as attempts:
            attempts.patient = True
            while True:
                try:
                    return attempts.make(attempts.select_gateway(), send)
                except AttemptError as error:
                    report = error.report
                    if report is None or report.outcome != error_pb2.OUTCOME_NOTHING_CHANGED:
                        raise _unknown_outcome(error, report.transaction if report else "") from None
                    if not error.retryable or not attempts.back_off(error):
                        raise error.public() from None

    def _resolve(self, attempts: _Attempts, gateway: Gateway, request: WriteRequest, send: Send[T]) -> T:
        """Sends one write ID. Raises `AttemptError` only if that ID has not been applied and never will be."""
        transaction = ""
        while True:
            try:
                return attempts.make(gateway, send)
            except AttemptError as error:
                failure = error
            if report := failure.report:
                if report.seen:
                    self._ids.observe(report.seen)
                if report.conclusive or (report.outcome == error_pb2.OUTCOME_NOTHING_CHANGED and not request.id.retry):
                    raise failure
                transaction = report.transaction or transaction
            request.id.retry = True
            if not attempts.back_off(failure):
                raise _unknown_outcome(failure, transaction)
            try:
                gateway = attempts.select_gateway()
            except Error as cause:
                raise _unknown_outcome(failure, transaction) from cause

    def _refresh_timestamp(self, deadline: Deadline) -> None:
        if not self._ids.fresh:
            request, metadata = kv_pb2.GatewaysRequest(), self.pool.metadata
            listed = self.read(
                "Gateways", lambda g, t: g.stub.Gateways(request, timeout=t, metadata=metadata), deadline
            )
            self._ids.observe(listed.seen)

    @contextlib.contextmanager
    def _call(self, method: str, deadline: Deadline) -> Iterator[_Attempts]:
        attempts = _Attempts(self.pool, method, deadline)
        began = time.monotonic()

        def report(error: Error | None) -> None:
            notify(
                self._hooks, lambda hook: hook.on_call(Call(method, time.monotonic() - began, attempts.count, error))
            )

        try:
            yield attempts
        except Error as error:
            report(error)
            raise
        report(None)


def _unknown_outcome(last: AttemptError, transaction: str) -> UnknownOutcomeError:
    return UnknownOutcomeError(
        "the write may or may not have been applied",
        because=[str(last)],
        hint=f"nomad txn outcome {transaction}" if transaction else "",
        request_id=last.report.request_id if last.report else "",
        transaction=transaction,
    )
