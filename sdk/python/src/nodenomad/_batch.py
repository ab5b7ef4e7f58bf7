"""Bulk writes in bounded groups.

A group is sent as a transaction, whose write ID makes a retry safe after a lost response. A transaction cannot write
memory keys or keys with `writes=available`. If it is refused, the group's puts and deletes are sent through `Kv.Batch`,
which has no ID, and its increments one by one.
"""

import threading
from typing import Self

import grpc

from ._breaker import backoff
from ._errors import (
    AttemptError,
    ClosedError,
    Error,
    InvalidRequestError,
    UnknownOutcomeError,
    incomplete_batch,
)
from ._methods import BATCH, INCR, TXN
from ._operations import Data, Ttl, encode_delete, encode_incr, encode_put
from ._proto import kv_pb2
from ._retry import Deadline, Retrier
from ._threads import run

OPERATIONS_MAX = 4096
_WRITTEN = (kv_pb2.BATCH_STATE_COMMITTED, kv_pb2.BATCH_STATE_ACCEPTED)
# The error inside a response has no gRPC status, which selects the class of an error.
_STATUSES = {
    "conflict": grpc.StatusCode.ABORTED,
    "disk_full": grpc.StatusCode.RESOURCE_EXHAUSTED,
    "forbidden": grpc.StatusCode.PERMISSION_DENIED,
    "invalid": grpc.StatusCode.INVALID_ARGUMENT,
    "rate_limited": grpc.StatusCode.RESOURCE_EXHAUSTED,
    "too_large": grpc.StatusCode.RESOURCE_EXHAUSTED,
    "unauthenticated": grpc.StatusCode.UNAUTHENTICATED,
}


class BatchWriter:
    """The logic of a batch. The caller must let each call end before it makes the next."""

    def __init__(self, retrier: Retrier, *, group_size: int, group_bytes: int, timeout: float | None) -> None:
        if group_size < 1 or group_bytes < 1:
            raise ValueError("group_size and group_bytes must be positive")
        self.applied = 0
        self.accepted = 0
        self._has_written = False
        self._prefers_transactions = True
        self._retrier = retrier
        self._group_size = group_size
        self._group_bytes = group_bytes
        self._timeout = timeout
        self._group: dict[bytes, kv_pb2.Operation] = {}
        self._count = 0
        self._bytes = 0
        self._failure: Exception | None = None
        self._ended = False

    async def add(self, operation: kv_pb2.Operation) -> None:
        self._check_active()
        size = operation.ByteSize()
        # A key can appear only once in a transaction, and an increment depends on the write before it.
        if self._bytes + size > self._group_bytes or (operation.HasField("incr") and operation.key in self._group):
            await self.flush()
        self._group[operation.key] = operation
        self._count += 1
        self._bytes += size
        if self._count >= self._group_size:
            await self.flush()

    async def flush(self) -> None:
        self._check_active()
        if not self._group:
            return
        try:
            await self._send(list(self._group.values()), self._retrier.deadline(self._timeout))
        except Exception as error:
            if (failure := self._fail(error)) is not error:
                raise failure from error
            raise
        except BaseException:
            # A cancellation or a KeyboardInterrupt concerns only its own caller.
            self._fail(UnknownOutcomeError("the batch was interrupted while it sent a group"))
            raise
        self.applied += self._count
        self._group.clear()
        self._count = self._bytes = 0

    async def end(self, *, flush: bool) -> None:
        try:
            if flush:
                await self.flush()
        finally:
            self._ended = True

    async def _send(self, group: list[kv_pb2.Operation], deadline: Deadline) -> None:
        increments = [operation for operation in group if operation.HasField("incr")]
        if self._prefers_transactions or increments:
            try:
                await self._retrier.write(TXN, kv_pb2.TxnRequest(then=group), deadline)
            except InvalidRequestError as error:
                # The classes that a transaction cannot write have no common reason.
                if error.code != "invalid" or error.schema:
                    raise
            else:
                self._has_written = True
                return
        await self._send_unordered([operation for operation in group if not operation.HasField("incr")], deadline)
        self._prefers_transactions = False
        for each in increments:
            request = kv_pb2.IncrRequest(key=each.key, by=each.incr.by, ttl_ms=each.incr.ttl_ms, allow_accepted=True)
            response = await self._retrier.write(INCR, request, self._retrier.deadline(self._timeout))
            self.accepted += bool(response.accepted_copies)
            self._has_written = True

    async def _send_unordered(self, pending: list[kv_pb2.Operation], deadline: Deadline) -> None:
        failures = 0
        while pending:
            sent = pending[:OPERATIONS_MAX]
            response = await self._retrier.write_without_id(BATCH, kv_pb2.BatchRequest(operations=sent), deadline)
            states = [result.state for result in response.results]
            written = sum(state in _WRITTEN for state in states)
            unwritten = [op for op, state in zip(sent, states, strict=False) if state == kv_pb2.BATCH_STATE_NOT_WRITTEN]
            self._has_written |= written > 0
            self.accepted += states.count(kv_pb2.BATCH_STATE_ACCEPTED)
            report = response.error
            if written + len(unwritten) < len(sent):
                raise UnknownOutcomeError(
                    "some writes of the batch may or may not have been applied",
                    because=[report.error, *report.because],
                    request_id=report.request_id,
                )
            if unwritten:
                failures += 1
                failure = AttemptError("", _STATUSES.get(report.code, grpc.StatusCode.UNAVAILABLE), "", report)
                delay = max(backoff(failures), failure.retry_after)
                if not failure.retryable or not await self._retrier.pause(delay, deadline):
                    raise failure.public()
            pending = unwritten + pending[OPERATIONS_MAX:]

    def _fail(self, error: Exception) -> Exception:
        self._failure = (
            incomplete_batch(error, self.applied) if isinstance(error, Error) and self._has_written else error
        )
        return self._failure

    def _check_active(self) -> None:
        if self._failure is not None:
            # The original error is raised again, because its outcome may be unknown.
            raise self._failure
        if self._ended:
            raise ClosedError("the batch has ended")


class Batch:
    """Collects writes and sends them in groups. `Client.batch` creates it. Thread-safe.

    A batch is not atomic. Groups are sent one at a time, so the writes to a key take effect in order, and a call that
    fills a group blocks until that group is applied. A put or delete replaces an unsent write to the same key.

    The first error ends the batch: the first `applied` writes have taken effect, the error's class describes the next
    group, and no later write is sent. That group can be partly applied if the batch has a memory key or a key with
    `writes=available`. After any write, the error is also an `IncompleteBatchError`, whose `outcome` is `UNKNOWN`.
    A `with` block flushes at its end, unless an exception ends it.
    """

    def __init__(self, writer: BatchWriter) -> None:
        self._writer = writer
        self._lock = threading.Lock()

    @property
    def applied(self) -> int:
        """The number of writes that are known to have taken effect."""
        return self._writer.applied

    @property
    def accepted(self) -> int:
        """The number of writes that were only accepted, under a prefix with `writes=available`."""
        return self._writer.accepted

    def put(self, key: Data, value: Data, *, ttl: Ttl | None = None) -> None:
        """Adds a write of the key."""
        with self._lock:
            run(self._writer.add(encode_put(key, value, ttl)))

    def delete(self, key: Data) -> None:
        """Adds a deletion of the key."""
        with self._lock:
            run(self._writer.add(encode_delete(key)))

    def incr(self, key: Data, by: int = 1, *, ttl: Ttl | None = None) -> None:
        """Adds an increment of the key. `ttl` applies only if it creates the key."""
        with self._lock:
            run(self._writer.add(encode_incr(key, by, ttl)))

    def flush(self) -> None:
        """Returns once all writes that were added have taken effect."""
        with self._lock:
            run(self._writer.flush())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        with self._lock:
            run(self._writer.end(flush=error_type is None))
