"""Bulk writes in bounded groups, each of which is one transaction with a write ID."""

import threading
from typing import Self

from ._errors import ClosedError, Error, Outcome, UnknownOutcomeError
from ._methods import TXN
from ._operations import Data, Ttl, encode_delete, encode_incr, encode_put
from ._proto import kv_pb2
from ._retry import Retrier
from ._threads import run


class BatchWriter:
    """The logic of a batch. The caller must let each call end before it makes the next."""

    def __init__(self, retrier: Retrier, *, group_size: int, group_bytes: int, timeout: float | None) -> None:
        if group_size < 1 or group_bytes < 1:
            raise ValueError("group_size and group_bytes must be positive")
        self.applied = 0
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
            request = kv_pb2.TxnRequest(then=self._group.values())
            await self._retrier.write(TXN, request, self._retrier.deadline(self._timeout))
        except Exception as error:
            self._fail(error)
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

    def _fail(self, error: Exception) -> None:
        if isinstance(error, Error) and self.applied:
            error.outcome = Outcome.UNKNOWN
            error.applied = self.applied
            error.because = (*error.args, *error.because)
            error.args = (f"the batch is incomplete, with {self.applied} of its writes applied",)
        self._failure = error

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
    group, and no later write is sent. If `applied` is not 0, the batch is incomplete, and the error's `outcome` is
    `UNKNOWN`. A `with` block flushes at its end, unless an exception ends it.
    """

    def __init__(self, writer: BatchWriter) -> None:
        self._writer = writer
        self._lock = threading.Lock()

    @property
    def applied(self) -> int:
        """The number of writes that are known to have taken effect."""
        return self._writer.applied

    def put(self, key: Data, value: Data, *, ttl: Ttl | None = None) -> None:
        """Adds a write of the key."""
        with self._lock:
            run(self._writer.add(encode_put(key, value, ttl)))

    def delete(self, key: Data) -> None:
        """Adds a deletion of the key."""
        with self._lock:
            run(self._writer.add(encode_delete(key)))

    def incr(self, key: Data, by: int = 1) -> None:
        """Adds an increment of the key."""
        with self._lock:
            run(self._writer.add(encode_incr(key, by)))

    def flush(self) -> None:
        """Returns once all writes that were added have taken effect."""
        with self._lock:
            run(self._writer.flush())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        with self._lock:
            run(self._writer.end(flush=error_type is None))
