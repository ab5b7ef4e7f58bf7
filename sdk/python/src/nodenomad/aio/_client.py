"""The public methods of the asyncio client."""

import inspect
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Self, TypeVar, Unpack

from .. import _kv
from .._batch import BatchWriter
from .._context import locate
from .._graph import GraphCalls
from .._kv import Conditions
from .._operations import NO_PREFIX, Bounds, Condition, Data, Operation, Ttl
from .._query import QueryCursor
from .._range import RangeCursor
from .._results import DeleteResult, IncrResult, PutResult, Row, TxnResult
from .._session import Options, Session
from .._transaction import TransactionRun
from .._watch import WatchCursor
from ._batch import Batch
from ._graph import Graph
from ._runtime import AsyncioRuntime
from ._stream import Stream, Watch
from ._transaction import Transaction

T = TypeVar("T")


class Client(Session[AsyncioRuntime]):
    """A connection to a cluster. `nodenomad.Client` documents the options and the details of each method.

    Share one client among all tasks of the event loop that makes its first call. Any call can be cancelled. A cancelled
    write has an unknown outcome: it is applied at most once, possibly after the cancellation.
    """

    def _new_runtime(self) -> AsyncioRuntime:
        return AsyncioRuntime()

    async def get(
        self, key: Data, *, at: int | None = None, stale: bool | None = None, timeout: float | None = None
    ) -> Row | None:
        """Returns the key's row, or `None` if the key does not exist."""
        return await _kv.get(self._retrier, key, at, stale, timeout)

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Ttl | None = None,
        condition: Condition | None = None,
        timeout: float | None = None,
    ) -> PutResult:
        """Writes the key. The result is false if the condition did not hold."""
        return await _kv.put(self._retrier, key, value, ttl, condition, timeout)

    async def delete(
        self, key: Data, *, condition: Condition | None = None, timeout: float | None = None
    ) -> DeleteResult:
        """Deletes the key. The result is false if the condition did not hold."""
        return await _kv.delete(self._retrier, key, condition, timeout)

    async def incr(self, key: Data, by: int = 1, *, timeout: float | None = None) -> IncrResult:
        """Adds to the decimal 64-bit integer that the key holds. A missing key counts as 0."""
        return await _kv.incr(self._retrier, key, by, timeout)

    async def txn(
        self,
        *,
        conditions: Conditions | None = None,
        then: Iterable[Operation] = (),
        otherwise: Iterable[Operation] = (),
        timeout: float | None = None,
    ) -> TxnResult:
        """Atomically executes `then` if all conditions hold, and `otherwise` if not. A branch can use a key once."""
        return await _kv.txn(self._retrier, conditions, then, otherwise, timeout)

    async def transaction(self, function: Callable[[Transaction], Awaitable[T]], *, timeout: float | None = None) -> T:
        """Runs an async function as a serializable transaction, again after each conflict, and returns its result.

        A cancellation of the function writes nothing. After a cancellation of the commit, all writes take effect or
        none does.
        """
        state: TransactionRun | None = TransactionRun(self._retrier, self._retrier.deadline(timeout))
        while state:
            with state:
                body = function(Transaction(state))
                if not inspect.isawaitable(body):
                    raise TypeError("a transaction of the asyncio client must be an async function")
                result = await body
            state = await state.commit()
        return result

    async def snapshot(self, *, timeout: float | None = None) -> int:
        """Returns a timestamp at or above every acknowledged write, for use as `at` or `after`."""
        return await self._retrier.snapshot(self._retrier.deadline(timeout))

    def range(
        self,
        *,
        prefix: Data | None = NO_PREFIX,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        at: int | None = None,
        timeout: float | None = None,
    ) -> Stream[Row]:
        """Iterates over the keys with `prefix`, or from `start` (inclusive) to `end` (exclusive), at one snapshot."""
        bounds = Bounds.of(prefix, start, end)
        cursor = RangeCursor(
            self._retrier, bounds, limit=limit, reverse=reverse, keys_only=keys_only, at=at, timeout=timeout
        )
        return Stream(self._runtime, cursor)

    def query(
        self,
        sql: str,
        parameters: Mapping[str, Any] | None = None,
        *,
        at: int | None = None,
        max_rows_read: int | None = None,
        timeout: float | None = None,
    ) -> Stream[dict[str, Any]]:
        """Runs a statement of the SQL subset at one snapshot, and iterates over its rows as dictionaries."""
        cursor = QueryCursor(self._retrier, sql, parameters, at=at, max_rows_read=max_rows_read, timeout=timeout)
        return Stream(self._runtime, cursor)

    def graph(self, prefix: str) -> Graph:
        """Returns the graph that `nomad graph create` has created under a key prefix. This sends no request."""
        return Graph(self._runtime, GraphCalls(self._retrier, prefix))

    def watch(
        self,
        *,
        prefix: Data | None = NO_PREFIX,
        start: Data | None = None,
        end: Data | None = None,
        after: int | None = None,
        once: bool = False,
        progress: bool = False,
        timeout: float | None = None,
    ) -> Watch:
        """Watches the changes to a range after the timestamp `after`, or from the `async with` or `await` on."""
        bounds = Bounds.of(prefix, start, end)
        cursor = WatchCursor(self._retrier, bounds, after=after, once=once, progress=progress, timeout=timeout)
        return Watch(self._runtime, cursor)

    def batch(self, *, group_size: int = 1000, group_bytes: int = 1 << 20, timeout: float | None = None) -> Batch:
        """Starts a batch of writes that is not atomic. The timeout applies to each group."""
        return Batch(BatchWriter(self._retrier, group_size=group_size, group_bytes=group_bytes, timeout=timeout))

    async def close(self) -> None:
        """Closes all connections. Calls in progress fail, and the outcome of their writes is unknown."""
        self._pool.close()
        await self._runtime.join()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def connect(path: str | os.PathLike[str] | None = None, **options: Unpack[Options]) -> Client:
    """Creates a client that follows a context file, by default `NODENOMAD_CONTEXT`. This sends no request."""
    return Client(locate(path), **options)
