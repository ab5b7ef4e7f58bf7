"""Transactions for asyncio."""

from collections.abc import Iterable

from .._feed import FeedBatch
from .._lock import BaseLock
from .._operations import NO_PREFIX, Bounds, Data, Ttl, encode_delete, encode_incr, encode_put, to_bytes_list
from .._results import Row
from .._transaction import TransactionRun


class Transaction:
    """Like `nodenomad.Transaction`. Reads can run concurrently. Writes are buffered, so they need no `await`."""

    def __init__(self, state: TransactionRun) -> None:
        self._state = state

    @property
    def committed_at(self) -> int | None:
        """The commit timestamp, or `None` before the commit. Without writes, it is that of the snapshot, if any."""
        return self._state.committed_at

    async def get(self, key: Data) -> Row | None:
        """Returns the key's row, or `None` if the key does not exist."""
        return await self._state.get(key)

    async def get_many(self, keys: Iterable[Data]) -> list[Row | None]:
        """Returns the rows of up to 1,024 keys in one round, in the order of the keys."""
        return await self._state.get_many(to_bytes_list(keys))

    async def range(
        self,
        *,
        prefix: Data | None = NO_PREFIX,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> list[Row]:
        """Returns rows as `Client.range` does. Any change to the scanned keys, including an insert, is a conflict."""
        return await self._state.range(Bounds.of(prefix, start, end), limit, reverse)

    def put(self, key: Data, value: Data, *, ttl: Ttl | None = None, keep_ttl: bool = False) -> None:
        """Writes the key when the transaction commits.

        With `keep_ttl`, an existing value passes on its expiry, and `ttl` applies only to a new key.
        """
        self._state.write(encode_put(key, value, ttl, keep_ttl))

    def add(self, key: Data, by: int, *, min: int | None = None, max: int | None = None) -> None:
        """Adds to the key's decimal integer at the commit, without a read. See `nodenomad.Transaction.add`."""
        self._state.write(encode_incr(key, by, None, min, max))

    def delete(self, key: Data) -> None:
        """Deletes the key when the transaction commits."""
        self._state.write(encode_delete(key))

    def advance(self, batch: FeedBatch) -> None:
        """Marks a batch of a feed as consumed when the transaction commits, so that it takes effect exactly once."""
        self._state.advance(batch)

    async def require_lock(self, lock: BaseLock) -> None:
        """Lets the transaction commit only while this acquisition of the lock lasts. Raises `LeaseLostError`."""
        await self._state.require_lock(lock)
