"""The public methods of the asyncio client."""

import asyncio
import builtins
import inspect
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Self, Unpack

from .. import _feed, _kv, _lock, _pubsub
from .._batch import BatchWriter
from .._collections import CollectionCalls
from .._context import locate
from .._feed import Feed, FeedBatch, FeedCursor
from .._graph import GraphCalls
from .._kv import Conditions
from .._lease import DEFAULT_TTL
from .._lock import Contender, Holder, HolderCursor
from .._operations import NO_PREFIX, Bounds, Condition, Data, Operation, Ttl
from .._pubsub import SubscriptionCursor
from .._query import OnWarning, QueryCursor
from .._range import RangeCursor
from .._results import DeleteResult, ExpireResult, IncrResult, PrefixDeletion, PutResult, Row, TxnResult
from .._session import Options, Session
from .._transaction import TransactionRun
from .._turn import Turn
from .._watch import WatchCursor
from ._batch import Batch
from ._collections import List, Map, Set
from ._graph import Graph
from ._lease import Lease, Lock, Pending
from ._runtime import AsyncioRuntime
from ._stream import Stream, Subscription, Watch
from ._transaction import Transaction


class Client(Session[AsyncioRuntime]):
    """A connection to a cluster. `nodenomad.Client` documents the options and the details of each method.

    Share one client among all tasks of the event loop that makes its first call. Any call can be cancelled. A cancelled
    write has an unknown outcome: it is applied at most once, possibly after the cancellation.
    """

    def _new_runtime(self) -> AsyncioRuntime:
        return AsyncioRuntime()

    async def get(
        self,
        key: Data,
        *,
        at: int | None = None,
        stale: bool | None = None,
        skip_renewal: bool = False,
        timeout: float | None = None,
    ) -> Row | None:
        """Returns the key's row, or `None` if the key does not exist."""
        return await _kv.get(self._retrier, key, at, stale, skip_renewal, timeout)

    async def get_many(
        self, keys: Iterable[Data], *, at: int | None = None, skip_renewal: bool = False, timeout: float | None = None
    ) -> builtins.list[Row | None]:
        """Returns the rows of up to 1,024 keys, in the order of the keys. Keys on disk are read from one snapshot."""
        return await _kv.get_many(self._retrier, keys, at, skip_renewal, timeout)

    async def count(
        self,
        *,
        prefix: Data | None = NO_PREFIX,
        start: Data | None = None,
        end: Data | None = None,
        timeout: float | None = None,
    ) -> int:
        """Counts the keys of a range, including collections and memory keys. A large range needs a long timeout."""
        return await _kv.count(self._retrier, Bounds.of(prefix, start, end), timeout)

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Ttl | None = None,
        condition: Condition | None = None,
        allow_accepted: bool = False,
        timeout: float | None = None,
    ) -> PutResult:
        """Writes the key. The result is false if the condition did not hold."""
        return await _kv.put(self._retrier, key, value, ttl, condition, allow_accepted, timeout)

    async def delete(
        self,
        key: Data,
        *,
        condition: Condition | None = None,
        allow_accepted: bool = False,
        timeout: float | None = None,
    ) -> DeleteResult:
        """Deletes the key. The result is false if the condition did not hold."""
        return await _kv.delete(self._retrier, key, condition, allow_accepted, timeout)

    async def incr(
        self,
        key: Data,
        by: int = 1,
        *,
        ttl: Ttl | None = None,
        min: int | None = None,
        max: int | None = None,
        allow_accepted: bool = False,
        timeout: float | None = None,
    ) -> IncrResult:
        """Adds to the decimal 64-bit integer that the key holds. A missing key counts as 0, and gets `ttl`.

        If the sum would be below `min` or above `max`, nothing changes, and the call raises `BoundExceededError`.
        """
        return await _kv.incr(self._retrier, key, by, ttl, min, max, allow_accepted, timeout)

    async def expire(self, key: Data, ttl: Ttl, *, timeout: float | None = None) -> ExpireResult:
        """Makes the key expire `ttl` from now, and keeps its value. A missing key is not created."""
        return await _kv.expire(self._retrier, key, ttl, timeout)

    async def persist(self, key: Data, *, timeout: float | None = None) -> ExpireResult:
        """Removes the key's time to live, and keeps its value."""
        return await _kv.persist(self._retrier, key, timeout)

    async def delete_prefix(self, prefix: Data, *, timeout: float | None = None) -> PrefixDeletion:
        """Deletes all keys with a prefix, which must not be empty. This is not atomic, and can need a long timeout."""
        return await _kv.delete_prefix(self._retrier, prefix, timeout)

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

    async def transaction[T](
        self, function: Callable[[Transaction], Awaitable[T]], *, timeout: float | None = None
    ) -> T:
        """Runs an async function as a serializable transaction, again after each conflict, and returns its result.

        A cancellation of the function writes nothing. After a cancellation of the commit, all writes take effect or
        none does.
        """
        turn = Turn(self._retrier, timeout, function)
        state: TransactionRun | None = TransactionRun(turn)
        try:
            while state:
                with state:
                    body = function(Transaction(state))
                    if not inspect.isawaitable(body):
                        raise TypeError("a transaction of the asyncio client must be an async function")
                    result = await body
                state = await state.commit()
        except Exception as error:
            await turn.fail(error)
            raise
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
        on_warning: OnWarning | None = None,
        strict: bool = False,
        timeout: float | None = None,
    ) -> Stream[dict[str, Any]]:
        """Runs a statement of the SQL subset at one snapshot, and iterates over its rows as dictionaries."""
        cursor = QueryCursor(
            self._retrier,
            sql,
            parameters,
            at=at,
            max_rows_read=max_rows_read,
            on_warning=on_warning,
            strict=strict,
            timeout=timeout,
        )
        return Stream(self._runtime, cursor)

    def graph(self, prefix: str) -> Graph:
        """Returns the graph that `nomad graph create` has created under a key prefix. This sends no request."""
        return Graph(GraphCalls(lambda: self._retrier, prefix))

    def watch(
        self,
        *,
        prefix: Data | None = NO_PREFIX,
        start: Data | None = None,
        end: Data | None = None,
        after: int | None = None,
        once: bool = False,
        progress: bool = False,
        previous: bool = False,
        timeout: float | None = None,
    ) -> Watch:
        """Watches the changes to a range after the timestamp `after`, or from the `async with` or `await` on."""
        bounds = Bounds.of(prefix, start, end)
        cursor = WatchCursor(
            self._retrier, bounds, after=after, once=once, progress=progress, previous=previous, timeout=timeout
        )
        return Watch(self._runtime, cursor)

    def watch_key(
        self,
        key: Data,
        *,
        after: int | None = None,
        once: bool = False,
        progress: bool = False,
        previous: bool = False,
        timeout: float | None = None,
    ) -> Watch:
        """Like `watch`, for exactly one key."""
        bounds = Bounds.of_key(key)
        cursor = WatchCursor(
            self._retrier, bounds, after=after, once=once, progress=progress, previous=previous, timeout=timeout
        )
        return Watch(self._runtime, cursor)

    async def create_feed(
        self, name: str, *, prefix: Data, keep: Ttl | None = None, timeout: float | None = None
    ) -> Feed:
        """Creates a feed of the changes to a prefix, from now on. If the same feed exists, it keeps its position.

        A change waits for the consumer for `keep`, by default a day. The user becomes the feed's owner.
        """
        return await _feed.create(self._retrier, name, prefix, keep, timeout)

    async def feeds(self, *, timeout: float | None = None) -> tuple[Feed, ...]:
        """Lists the feeds whose keys the user is allowed to read."""
        return await _feed.feeds(self._retrier, timeout)

    async def delete_feed(self, name: str, *, timeout: float | None = None) -> bool:
        """Removes a feed, releases its history, and returns whether it existed."""
        return await _feed.delete(self._retrier, name, timeout)

    def follow(
        self, name: str, *, previous: bool = False, once: bool = False, timeout: float | None = None
    ) -> Stream[FeedBatch]:
        """Iterates over the changes of a feed, from its stored position. The options are those of `watch`.

        Advance the feed over each batch before you read the next. Raises `FeedBrokenError` instead of skipping changes.
        """
        return Stream(self._runtime, FeedCursor(self._retrier, name, previous=previous, once=once, timeout=timeout))

    async def advance(self, batch: FeedBatch, *, timeout: float | None = None) -> None:
        """Marks a batch as consumed, after its effects outside the cluster. See also `Transaction.advance`."""
        await _feed.advance(self._retrier, batch, timeout)

    def batch(self, *, group_size: int = 1000, group_bytes: int = 1 << 20, timeout: float | None = None) -> Batch:
        """Starts a batch of writes that is not atomic. The timeout applies to each group."""
        return Batch(BatchWriter(self._retrier, group_size=group_size, group_bytes=group_bytes, timeout=timeout))

    def set(self, key: Data) -> Set:
        """Returns the set at a key. This sends no request."""
        return Set(CollectionCalls(lambda: self._retrier, key, "set"))

    def map(self, key: Data) -> Map:
        """Returns the map at a key. This sends no request."""
        return Map(CollectionCalls(lambda: self._retrier, key, "map"))

    def list(self, key: Data) -> List:
        """Returns the list at a key. This sends no request."""
        return List(CollectionCalls(lambda: self._retrier, key, "list"))

    async def publish(self, channel: Data, message: Data, *, timeout: float | None = None) -> int:
        """Sends a message to the channel's current subscribers, at most once, and returns their number."""
        return await _pubsub.publish(self._retrier, channel, message, timeout)

    def subscribe(
        self,
        channels: Data | Iterable[Data] = (),
        *,
        patterns: Data | Iterable[Data] = (),
        timeout: float | None = None,
    ) -> Subscription:
        """Subscribes to channels, and to glob patterns such as `news.*`, from the `async with` or `await` on."""
        return Subscription(self._runtime, SubscriptionCursor(self._retrier, channels, patterns, timeout))

    def lock(self, name: Data, *, ttl: Ttl = DEFAULT_TTL, timeout: float | None = None) -> Pending[Lock]:
        """Waits for a lock. Use the result with `async with` or `await`. A cancellation leaves the queue."""
        return self.campaign(name, b"", ttl=ttl, timeout=timeout)

    async def try_lock(
        self, name: Data, *, wait: float = 0, value: Data = b"", ttl: Ttl = DEFAULT_TTL, timeout: float | None = None
    ) -> Lock | None:
        """Like `lock` or `campaign`, but returns `None` after `wait` seconds. With 0, it does not join the queue."""
        grant = await Contender(self._leases, name, value, ttl, timeout).try_acquire(wait, asyncio.Event())
        return None if grant is None else Lock(grant)

    def campaign(
        self, name: Data, value: Data, *, ttl: Ttl = DEFAULT_TTL, timeout: float | None = None
    ) -> Pending[Lock]:
        """Waits to become the leader of an election, which is a lock whose holder publishes `value`."""

        async def acquire() -> Lock:
            return Lock(await Contender(self._leases, name, value, ttl, timeout).acquire(asyncio.Event()))

        return Pending(acquire)

    async def lock_holder(self, name: Data, *, timeout: float | None = None) -> Holder | None:
        """Returns the holder of a lock or the leader of an election, or `None` if there is none."""
        return await _lock.holder(self._retrier, name, timeout)

    def observe_lock(self, name: Data, *, timeout: float | None = None) -> Stream[Holder | None]:
        """Yields the current holder, and each change of the holder or its value. A brief state can be skipped."""
        return Stream(self._runtime, HolderCursor(self._retrier, name, timeout))

    def register(
        self, key: Data, value: Data, *, ttl: Ttl = DEFAULT_TTL, timeout: float | None = None
    ) -> Pending[Lease]:
        """Writes a key that outlives this process by at most `ttl`. Raises `AlreadyRegisteredError` if it is taken."""

        async def register() -> Lease:
            return Lease(await self._leases.register(key, value, ttl, timeout, asyncio.Event()))

        return Pending(register)

    async def close(self) -> None:
        """Closes all connections. Calls in progress fail, and the outcome of their writes is unknown.

        Locks and registrations that were not released are lost, and expire after their TTL.
        """
        self._pool.close()
        self._leases.abandon()
        await self._runtime.join()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def connect(path: str | os.PathLike[str] | None = None, **options: Unpack[Options]) -> Client:
    """Creates a client that follows a context file, by default `NODENOMAD_CONTEXT`. This sends no request."""
    return Client(locate(path), **options)
