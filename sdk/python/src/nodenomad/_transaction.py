"""Optimistic transactions: read at one snapshot, buffer the writes, and validate the read set at commit."""

import contextlib
import heapq
import itertools
from typing import Self

from ._breaker import backoff
from ._errors import ClosedError, ConflictError, LeaseLostError
from ._lock import BaseLock
from ._methods import GET, TXN
from ._operations import NO_PREFIX, Bounds, Data, Ttl, encode_delete, encode_put, to_bytes
from ._proto import kv_pb2
from ._range import RangeCursor, selects_nothing
from ._results import Row, optional_row
from ._retry import Deadline, Retrier
from ._threads import run

# After this many restarts, a transaction waits for a snapshot of all shards, which never restarts.
_RESTARTS_MAX = 8


class TransactionRun:
    """The reads and writes of one run of a transaction's function, which a `with` block encloses.

    The nodes hold no state before the commit, so a run that is abandoned needs no rollback.
    """

    def __init__(self, retrier: Retrier, deadline: Deadline, conflicts: int = 0) -> None:
        self._retrier = retrier
        self._deadline = deadline
        self._conflicts = conflicts
        deadline.sticky = True
        deadline.gateway = None
        self._at = 0
        # A partial snapshot is fresh only for the named keys. The next run names them all in its first read.
        self._partial = False
        self._named: list[Bounds] = []
        self._restarts = 0
        self._must_restart = False
        self._rows: dict[bytes, Row | None] = {}
        self._ranges: list[Bounds] = []
        self._writes: dict[bytes, kv_pb2.Operation] = {}
        self._ended = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> bool:
        self._ended = True
        return self._must_restart and isinstance(error, Exception)

    async def get(self, key: Data) -> Row | None:
        self._check_active()
        key = to_bytes(key)
        if write := self._writes.get(key):
            return _written_row(write)
        if key not in self._rows:
            request = kv_pb2.GetRequest(key=key, at=await self._snapshot(Bounds.of_key(key)))
            self._rows[key] = optional_row(await self._retrier.read(GET, request, self._deadline))
        return self._rows[key]

    async def range(self, bounds: Bounds, limit: int | None, reverse: bool) -> list[Row]:
        self._check_active()
        if selects_nothing(bounds, limit):
            return []
        written = {key: _written_row(write) for key, write in self._writes.items() if key in bounds}
        cursor = RangeCursor(
            self._retrier,
            bounds,
            # Each buffered write can hide one stored row.
            limit=None if limit is None else limit + len(written),
            reverse=reverse,
            keys_only=False,
            at=await self._snapshot(bounds),
            timeout=max(self._deadline.remaining, 0.001),
            prefer=self._deadline.gateway,
        )
        stored: list[Row] = []
        with contextlib.closing(cursor):
            while (limit is None or len(stored) < limit) and (page := await cursor.next_page()) is not None:
                stored += (row for row in page if row.key not in written)
        own = (row for key in sorted(written, reverse=reverse) if (row := written[key]))
        rows = list(itertools.islice(heapq.merge(own, stored, key=lambda row: row.key, reverse=reverse), limit))
        # Keys beyond the limit did not affect the result, so they need not cause conflicts.
        if len(rows) == limit and reverse:
            bounds = Bounds(rows[-1].key, bounds.end)
        elif len(rows) == limit:
            bounds = Bounds(bounds.start, rows[-1].key + b"\0")
        self._ranges.append(bounds)
        return rows

    async def require_lock(self, lock: BaseLock) -> None:
        for key, fence in lock.condition.items():
            row = await self.get(key)
            if row is None or row.value != fence.value:
                raise LeaseLostError("the transaction requires a lock that is no longer held", key=key)

    def write(self, operation: kv_pb2.Operation) -> None:
        self._check_active()
        self._writes[operation.key] = operation

    async def commit(self) -> "TransactionRun | None":
        """Commits the writes. After a conflict, returns the next run if there is time for one."""
        if self._must_restart:
            return self._next_run(self._conflicts, self._restarts + 1)
        if not self._writes:
            return None
        reads = [kv_pb2.Read(key=key) for key in self._rows]
        reads += [kv_pb2.Read(range=bounds.encode()) for bounds in dict.fromkeys(self._ranges)]
        request = kv_pb2.TxnRequest(at=self._at if reads else 0, reads=reads, then=self._writes.values())
        try:
            # After a conflict, a transaction with a read set must read again.
            await self._retrier.write(TXN, request, self._deadline, retry_conflicts=not reads)
        except ConflictError:
            if not await self._retrier.pause(backoff(self._conflicts + 1), self._deadline):
                raise
            return self._next_run(self._conflicts + 1, self._restarts)
        return None

    def _next_run(self, conflicts: int, restarts: int) -> "TransactionRun":
        following = TransactionRun(self._retrier, self._deadline, conflicts)
        following._restarts = restarts
        following._named = list(self._named) if restarts else []
        return following

    async def _snapshot(self, bounds: Bounds) -> int:
        """Returns a timestamp that is fresh for these keys."""
        while not self._must_restart:
            if self._at and (not self._partial or bounds in self._named):
                return self._at
            request = kv_pb2.SnapshotRequest(extend=self._at)
            count = len(self._named)
            if self._restarts < _RESTARTS_MAX:
                request.reading.append(bounds.encode())
                (request.earlier if self._at else request.reading).extend(named.encode() for named in self._named)
            response = await self._retrier.request_snapshot(request, self._deadline)
            # Of concurrent reads, the first response counts. The other responses do not cover its keys.
            if count == len(self._named):
                self._named.append(bounds)
                self._must_restart = self._partial and not response.partial
                self._at, self._partial = response.at, response.partial
        raise ConflictError("the transaction's snapshot cannot advance, so its function runs again")

    def _check_active(self) -> None:
        if self._ended:
            raise ClosedError("the transaction has ended")


def _written_row(write: kv_pb2.Operation) -> Row | None:
    return Row(write.key, write.put.value, 0) if write.HasField("put") else None


class Transaction:
    """One run of the function that was passed to `Client.transaction`. Use it only in that function and its thread.

    Reads see one snapshot and the transaction's own writes. A row that the transaction has written has `ts` 0 and no
    expiry, because both are assigned at commit.
    """

    def __init__(self, state: TransactionRun) -> None:
        self._state = state

    def get(self, key: Data) -> Row | None:
        """Returns the key's row, or `None` if the key does not exist."""
        return run(self._state.get(key))

    def range(
        self,
        *,
        prefix: Data | None = NO_PREFIX,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> list[Row]:
        """Returns rows as `Client.range` does. Any change to the scanned keys, including an insert, is a conflict."""
        return run(self._state.range(Bounds.of(prefix, start, end), limit, reverse))

    def put(self, key: Data, value: Data, *, ttl: Ttl | None = None) -> None:
        """Writes the key when the transaction commits."""
        self._state.write(encode_put(key, value, ttl))

    def delete(self, key: Data) -> None:
        """Deletes the key when the transaction commits."""
        self._state.write(encode_delete(key))

    def require_lock(self, lock: BaseLock) -> None:
        """Lets the transaction commit only while this acquisition of the lock lasts. Raises `LeaseLostError`."""
        run(self._state.require_lock(lock))
