"""Optimistic transactions: read at one snapshot, buffer the writes, and validate the read set at commit."""

import contextlib
import heapq
import itertools
from collections.abc import Iterable
from typing import NamedTuple, Self

from ._errors import ClosedError, ConflictError, LeaseLostError
from ._feed import FeedBatch
from ._lock import BaseLock
from ._methods import GET, GET_MANY
from ._operations import NO_PREFIX, Bounds, Data, Ttl, encode_delete, encode_incr, encode_put, to_bytes, to_bytes_list
from ._proto import kv_pb2
from ._range import RangeCursor, selects_nothing
from ._results import Row, optional_row
from ._threads import run
from ._turn import Turn
from ._write_buffer import WriteBuffer

# After this many restarts, a transaction waits for a snapshot of all shards, which never restarts.
_RESTARTS_MAX = 8
# A partial snapshot with more reads restarts instead of advancing, and the next run names only so many.
_NAMED_MAX = 1000
# More earlier reads are sent only if the timestamp of a partial snapshot must advance.
_NAMED_AT_ONCE_MAX = 16


class _Reading(NamedTuple):
    """One read. `limit` is the number of rows, negative for a reverse scan, or 0 for all."""

    bounds: Bounds
    limit: int = 0


class TransactionRun:
    """The reads and writes of one run of a transaction's function, which a `with` block encloses."""

    def __init__(self, turn: Turn) -> None:
        self._turn = turn
        self._retrier = turn.retrier
        self._deadline = turn.deadline
        self._deadline.sticky = True
        self._deadline.gateway = None
        self._at = 0
        # A partial snapshot is fresh only for the named keys. The next run names them all in its first read.
        self._partial = False
        self._named: dict[_Reading, None] = {}
        self._restarts = 0
        self._must_restart = False
        self._rows: dict[bytes, Row | None] = {}
        self._ranges: list[Bounds] = []
        self._writes = WriteBuffer()
        self.committed_at: int | None = None
        self._cursor = ""
        self._ended = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> bool:
        self._ended = True
        return self._must_restart and isinstance(error, Exception)

    async def get(self, key: Data) -> Row | None:
        self._check_active()
        key = to_bytes(key)
        cached = self._rows.get(key)
        # `GetMany` returns the row of a collection, which `Get` refuses.
        if not self._writes.overwrites(key) and (key not in self._rows or (cached and cached.collection)):
            at, got = await self._snapshot(_Reading(Bounds.of_key(key)), get=key)
            if got is None:
                got = await self._retrier.read(GET, kv_pb2.GetRequest(key=key, at=at), self._deadline)
            self._rows[key] = optional_row(got)
        return self._writes.overlay(key, self._rows.get(key))

    async def get_many(self, keys: list[bytes]) -> list[Row | None]:
        self._check_active()
        if unknown := [key for key in keys if key not in self._rows and not self._writes.overwrites(key)]:
            at, _ = await self._snapshot(*(_Reading(Bounds.of_key(key)) for key in unknown))
            response = await self._retrier.read(GET_MANY, kv_pb2.GetManyRequest(keys=unknown, at=at), self._deadline)
            self._rows.update(zip(unknown, map(optional_row, response.results), strict=True))
        return [self._writes.overlay(key, self._rows.get(key)) for key in keys]

    async def range(self, bounds: Bounds, limit: int | None, reverse: bool) -> list[Row]:
        self._check_active()
        if selects_nothing(bounds, limit):
            return []
        written = {key: await self.get(key) for key in self._writes.written_keys() if key in bounds}
        # Each buffered write can hide one stored row.
        wanted = 0 if limit is None else limit + len(written)
        at, _ = await self._snapshot(_Reading(bounds, -wanted if reverse else wanted))
        cursor = RangeCursor(
            self._retrier,
            bounds,
            limit=wanted or None,
            reverse=reverse,
            keys_only=False,
            at=at,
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
        self._writes.write(operation)

    def advance(self, batch: FeedBatch) -> None:
        self._check_active()
        if self._cursor not in ("", batch.cursor):
            raise ValueError("a transaction can advance only one batch")
        self._cursor = batch.cursor

    async def commit(self) -> TransactionRun | None:
        """Commits the writes. After a conflict, returns the next run if there is time for one."""
        if self._must_restart:
            return self._next_run(self._restarts + 1)
        if not self._writes and not self._cursor:
            await self._turn.release()
            self.committed_at = self._at
            return None
        reads = [kv_pb2.Read(key=key) for key in self._rows]
        reads += [kv_pb2.Read(range=bounds.encode()) for bounds in dict.fromkeys(self._ranges)]
        request = kv_pb2.TxnRequest(
            at=self._at if reads else 0, reads=reads, then=self._writes.operations(), advance=self._cursor
        )
        self.committed_at = await self._turn.commit(request)
        return self._next_run(self._restarts) if self.committed_at is None else None

    def _next_run(self, restarts: int) -> TransactionRun:
        following = TransactionRun(self._turn)
        following._restarts = restarts
        following._named = dict.fromkeys(itertools.islice(self._named, _NAMED_MAX if restarts else 0))
        return following

    async def _snapshot(self, *reads: _Reading, get: bytes = b"") -> tuple[int, kv_pb2.GetResponse | None]:
        """Returns a timestamp that is fresh for these reads, and the key `get` if a node has read it at that time."""
        response = None
        while not self._must_restart:
            at, count = self._at, len(self._named)
            added = [read for read in reads if read not in self._named]
            if at and not (self._partial and added):
                return at, response.got if response and response.at == at and response.HasField("got") else None
            response = await (self._extend(at, added, get) if at else self._first_snapshot(reads, get))
            # A concurrent read may have named keys that a new timestamp does not cover.
            if self._at == at and (response.at == at or count == len(self._named)):
                self._named.update(dict.fromkeys(added))
                self._must_restart |= self._partial and not response.partial
                self._at, self._partial = response.at, response.partial
        raise ConflictError("the transaction's snapshot cannot advance, so its function runs again")

    async def _first_snapshot(self, reads: Iterable[_Reading], get: bytes) -> kv_pb2.SnapshotResponse:
        request = kv_pb2.SnapshotRequest(get=get)
        if self._restarts < _RESTARTS_MAX:
            request.reading.extend(read.bounds.encode() for read in (*reads, *self._named))
        return await self._turn.snapshot(request)

    async def _extend(self, at: int, added: list[_Reading], get: bytes) -> kv_pb2.SnapshotResponse:
        async def request(earlier: list[_Reading]) -> kv_pb2.SnapshotResponse:
            ranges = [read.bounds.encode() for read in added + earlier]
            limits = [read.limit for read in added + earlier]
            message = kv_pb2.SnapshotRequest(
                extend=at, reading=ranges[: len(added)], earlier=ranges[len(added) :], limits=limits, get=get
            )
            return await self._retrier.request_snapshot(message, self._deadline)

        if len(self._named) > _NAMED_AT_ONCE_MAX and (response := await request([])).at == at:
            return response
        return await request(list(self._named)) if len(self._named) <= _NAMED_MAX else kv_pb2.SnapshotResponse()

    def _check_active(self) -> None:
        if self._ended:
            raise ClosedError("the transaction has ended")


class Transaction:
    """One run of the function that was passed to `Client.transaction`. Use it only in that function and its thread.

    Reads see one snapshot and the transaction's own writes. A row that the transaction has written has `ts` 0 and no
    expiry, because both are assigned at commit.
    """

    def __init__(self, state: TransactionRun) -> None:
        self._state = state

    @property
    def committed_at(self) -> int | None:
        """The commit timestamp, or `None` before the commit. Without writes, it is that of the snapshot, if any."""
        return self._state.committed_at

    def get(self, key: Data) -> Row | None:
        """Returns the key's row, or `None` if the key does not exist."""
        return run(self._state.get(key))

    def get_many(self, keys: Iterable[Data]) -> list[Row | None]:
        """Returns the rows of up to 1,024 keys in one round, in the order of the keys."""
        return run(self._state.get_many(to_bytes_list(keys)))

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

    def put(self, key: Data, value: Data, *, ttl: Ttl | None = None, keep_ttl: bool = False) -> None:
        """Writes the key when the transaction commits.

        With `keep_ttl`, an existing value passes on its expiry, and `ttl` applies only to a new key.
        """
        self._state.write(encode_put(key, value, ttl, keep_ttl))

    def add(self, key: Data, by: int, *, min: int | None = None, max: int | None = None) -> None:
        """Adds to the key's decimal integer when the transaction commits. A missing key counts as 0.

        This reads nothing, so other writes of the key are no conflict, unless the transaction also reads it. Add to the
        most popular key first: it takes no lock. If the sum would be below `min` or above `max`, the transaction writes
        nothing, does not run again, and raises `BoundExceededError`. A later put or delete replaces the addition.
        """
        self._state.write(encode_incr(key, by, None, min, max))

    def delete(self, key: Data) -> None:
        """Deletes the key when the transaction commits."""
        self._state.write(encode_delete(key))

    def advance(self, batch: FeedBatch) -> None:
        """Marks a batch of a feed as consumed when the transaction commits, so that it takes effect exactly once.

        The commit raises `FeedMovedError` unless the feed is at the start of the batch.
        """
        self._state.advance(batch)

    def require_lock(self, lock: BaseLock) -> None:
        """Lets the transaction commit only while this acquisition of the lock lasts. Raises `LeaseLostError`."""
        run(self._state.require_lock(lock))
