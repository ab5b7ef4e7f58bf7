"""Transactions for asyncio."""

from .._lock import BaseLock
from .._operations import NO_PREFIX, Bounds, Data, Ttl, encode_delete, encode_put
from .._results import Row
from .._transaction import TransactionRun


class Transaction:
    """Like `nodenomad.Transaction`. Reads can run concurrently. Writes are buffered, so they need no `await`."""

    def __init__(self, state: TransactionRun) -> None:
        self._state = state

    async def get(self, key: Data) -> Row | None:
        """Returns the key's row, or `None` if the key does not exist."""
        return await self._state.get(key)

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

    def put(self, key: Data, value: Data, *, ttl: Ttl | None = None) -> None:
        """Writes the key when the transaction commits."""
        self._state.write(encode_put(key, value, ttl))

    def delete(self, key: Data) -> None:
        """Deletes the key when the transaction commits."""
        self._state.write(encode_delete(key))

    async def require_lock(self, lock: BaseLock) -> None:
        """Lets the transaction commit only while this acquisition of the lock lasts. Raises `LeaseLostError`."""
        await self._state.require_lock(lock)
