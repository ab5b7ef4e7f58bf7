"""Bulk writes in bounded groups, each of which is one transaction with a write ID."""

import threading
from typing import Self

from ._errors import ClosedError
from ._operations import Data, Delete, Incr, Put, Ttl, encode_operation
from ._proto import kv_pb2
from ._retry import Retrier


class Batch:
    """Collects writes and sends them in groups. `Client.batch` creates it. Thread-safe.

    A batch is not atomic. Groups are sent one at a time, so the writes to a key take effect in order, and a call that
    fills a group blocks until that group is applied. A put or delete replaces an unsent write to the same key.

    The first error ends the batch: the first `applied` writes have taken effect, the error's outcome describes the next
    group, and no later write is sent. A `with` block flushes at its end, unless an exception ends it.
    """

    def __init__(self, retrier: Retrier, *, group_size: int, group_bytes: int, timeout: float | None) -> None:
        if group_size < 1 or group_bytes < 1:
            raise ValueError("group_size and group_bytes must be positive")
        self._retrier = retrier
        self._group_size = group_size
        self._group_bytes = group_bytes
        self._timeout = timeout
        self._lock = threading.Lock()
        self._group: dict[bytes, kv_pb2.Operation] = {}
        self._count = 0
        self._bytes = 0
        self._applied = 0
        self._failure: BaseException | None = None
        self._ended = False

    @property
    def applied(self) -> int:
        """The number of writes that are known to have taken effect."""
        return self._applied

    def put(self, key: Data, value: Data, *, ttl: Ttl | None = None) -> None:
        """Adds a write of the key."""
        self._add(encode_operation(Put(key, value, ttl)))

    def delete(self, key: Data) -> None:
        """Adds a deletion of the key."""
        self._add(encode_operation(Delete(key)))

    def incr(self, key: Data, by: int = 1) -> None:
        """Adds an increment of the key."""
        self._add(encode_operation(Incr(key, by)))

    def flush(self) -> None:
        """Returns once all writes that were added have taken effect."""
        with self._lock:
            self._check_active()
            self._send()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        with self._lock:
            try:
                if error_type is None:
                    self._check_active()
                    self._send()
            finally:
                self._ended = True

    def _check_active(self) -> None:
        if self._failure is not None:
            # The original error is raised again, because its outcome may be unknown.
            raise self._failure
        if self._ended:
            raise ClosedError("the batch has ended")

    def _add(self, operation: kv_pb2.Operation) -> None:
        size = operation.ByteSize()
        with self._lock:
            self._check_active()
            # A key can appear only once in a transaction, and an increment depends on the write before it.
            if self._bytes + size > self._group_bytes or (operation.HasField("incr") and operation.key in self._group):
                self._send()
            self._group[operation.key] = operation
            self._count += 1
            self._bytes += size
            if self._count >= self._group_size:
                self._send()

    def _send(self) -> None:
        if not self._group:
            return
        try:
            self._retrier.txn(kv_pb2.TxnRequest(then=self._group.values()), self._retrier.deadline(self._timeout))
        except BaseException as error:
            self._failure = error
            raise
        self._applied += self._count
        self._group.clear()
        self._count = self._bytes = 0
