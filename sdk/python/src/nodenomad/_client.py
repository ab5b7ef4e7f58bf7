"""The public methods of the synchronous client."""

import builtins
import inspect
import os
import threading
from collections.abc import Callable, Generator, Iterable, Mapping
from typing import Any, Self, Unpack

from . import _feed, _kv, _lock, _pubsub
from ._batch import Batch, BatchWriter
from ._collections import CollectionCalls, List, Map, Set
from ._context import locate
from ._feed import Feed, FeedBatch, FeedCursor
from ._graph import Graph, GraphCalls
from ._kv import Conditions
from ._lease import DEFAULT_TTL, Lease
from ._lock import Contender, Holder, HolderCursor, Lock
from ._operations import NO_PREFIX, Bounds, Condition, Data, Operation, Ttl
from ._pubsub import Gap, Message, SubscriptionCursor
from ._query import OnWarning, QueryCursor
from ._range import RangeCursor
from ._results import DeleteResult, ExpireResult, IncrResult, PrefixDeletion, PutResult, Row, TxnResult
from ._session import Options, Session
from ._threads import Stream, ThreadRuntime, iterate, run
from ._transaction import Transaction, TransactionRun
from ._turn import Turn
from ._watch import Watch, WatchCursor


class Client(Session[ThreadRuntime]):
    """A connection to a cluster. Share one client among all threads. A forked child gets its own connections.

    Keys and values are bytes, or text that is encoded as UTF-8. Durations are in seconds. The client connects at its
    first call. Each method's `timeout` overrides the client's.

    Args:
        context: The cluster's addresses and the user's token, or the path of a context file. The client follows
            changes of that file.
        timeout: The time limit of a call, including its retries.
        attempt_timeout: The time after which a call is retried at another gateway. The default is half its timeout.
            A call leaves a gateway sooner if the gateway does not answer a liveness probe.
        discovery: Whether to use all of the cluster's nodes, and not only the context's gateways.
        breaker_threshold: The number of consecutive transport failures that opens a gateway's circuit breaker.
        breaker_cooldown: The time between probes of a gateway whose breaker is open, while another gateway works.
        gzip: Whether to compress writes of 64 KiB or more. On a fast network, that makes them slower.
        multiplexing: Whether small calls can use a lasting stream to each gateway, instead of one RPC each.
        hooks: Callbacks for metrics and tracing.
    """

    def _new_runtime(self) -> ThreadRuntime:
        return ThreadRuntime()

    def get(
        self,
        key: Data,
        *,
        at: int | None = None,
        stale: bool | None = None,
        skip_renewal: bool = False,
        timeout: float | None = None,
    ) -> Row | None:
        """Returns the key's row, or `None` if the key does not exist.

        The read is linearizable, unless `at` selects a timestamp or `stale` accepts any replica's state.
        By default, `stale` is true if the key's data class has `reads=stale`.
        With `skip_renewal`, the read does not extend the life of a key whose class has `renew=yes`.
        """
        return run(_kv.get(self._retrier, key, at, stale, skip_renewal, timeout))

    def get_many(
        self, keys: Iterable[Data], *, at: int | None = None, skip_renewal: bool = False, timeout: float | None = None
    ) -> builtins.list[Row | None]:
        """Returns the rows of up to 1,024 keys, in the order of the keys. Keys on disk are read from one snapshot."""
        return run(_kv.get_many(self._retrier, keys, at, skip_renewal, timeout))

    def count(
        self,
        *,
        prefix: Data | None = NO_PREFIX,
        start: Data | None = None,
        end: Data | None = None,
        timeout: float | None = None,
    ) -> int:
        """Counts the keys of a range, including collections and memory keys. A large range needs a long timeout."""
        return run(_kv.count(self._retrier, Bounds.of(prefix, start, end), timeout))

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Ttl | None = None,
        condition: Condition | None = None,
        allow_accepted: bool = False,
        timeout: float | None = None,
    ) -> PutResult:
        """Writes the key. The result is false if the condition did not hold.

        Under a prefix with `writes=available`, a write can be *accepted*: durable, but not committed yet. With
        `allow_accepted`, the result then has `accepted_copies`. Otherwise the call raises `UnknownOutcomeError` with
        the reason `accepted`. The same holds for `delete` and `incr`.
        """
        return run(_kv.put(self._retrier, key, value, ttl, condition, allow_accepted, timeout))

    def delete(
        self,
        key: Data,
        *,
        condition: Condition | None = None,
        allow_accepted: bool = False,
        timeout: float | None = None,
    ) -> DeleteResult:
        """Deletes the key. The result is false if the condition did not hold."""
        return run(_kv.delete(self._retrier, key, condition, allow_accepted, timeout))

    def incr(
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
        return run(_kv.incr(self._retrier, key, by, ttl, min, max, allow_accepted, timeout))

    def expire(self, key: Data, ttl: Ttl, *, timeout: float | None = None) -> ExpireResult:
        """Makes the key expire `ttl` from now, and keeps its value. A missing key is not created."""
        return run(_kv.expire(self._retrier, key, ttl, timeout))

    def persist(self, key: Data, *, timeout: float | None = None) -> ExpireResult:
        """Removes the key's time to live, and keeps its value."""
        return run(_kv.persist(self._retrier, key, timeout))

    def delete_prefix(self, prefix: Data, *, timeout: float | None = None) -> PrefixDeletion:
        """Deletes all keys with a prefix, which must not be empty. This is not atomic, and can need a long timeout."""
        return run(_kv.delete_prefix(self._retrier, prefix, timeout))

    def txn(
        self,
        *,
        conditions: Conditions | None = None,
        then: Iterable[Operation] = (),
        otherwise: Iterable[Operation] = (),
        timeout: float | None = None,
    ) -> TxnResult:
        """Atomically executes `then` if all conditions hold, and `otherwise` if not. A branch can use a key once."""
        return run(_kv.txn(self._retrier, conditions, then, otherwise, timeout))

    def transaction[T](self, function: Callable[[Transaction], T], *, timeout: float | None = None) -> T:
        """Runs `function` as a serializable transaction, and returns its result.

        After a conflict, the function runs again, so it should have no other side effects. It never runs again after
        an unknown outcome. If it raises an exception, nothing is written. The timeout covers all runs.
        """
        if inspect.isgeneratorfunction(function):
            raise TypeError("a transaction cannot be a generator function, which would run after the commit")
        turn = Turn(self._retrier, timeout, function)
        state: TransactionRun | None = TransactionRun(turn)
        try:
            while state:
                with state:
                    result = function(Transaction(state))
                    if inspect.iscoroutine(result) or inspect.isasyncgen(result):
                        if inspect.iscoroutine(result):
                            result.close()
                        raise TypeError("this client cannot run an async function as a transaction; use nodenomad.aio")
                state = run(state.commit())
        except Exception as error:
            run(turn.fail(error))
            raise
        return result

    def snapshot(self, *, timeout: float | None = None) -> int:
        """Returns a timestamp at or above every acknowledged write, for use as `at` or `after`."""
        return run(self._retrier.snapshot(self._retrier.deadline(timeout)))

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
    ) -> Generator[Row]:
        """Iterates over the keys with `prefix`, or from `start` (inclusive) to `end` (exclusive), at one snapshot.

        The timeout applies to each page. The iterator raises `HistoryExpiredError` if its snapshot expires.
        """
        bounds = Bounds.of(prefix, start, end)
        return iterate(
            RangeCursor(
                self._retrier, bounds, limit=limit, reverse=reverse, keys_only=keys_only, at=at, timeout=timeout
            )
        )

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
    ) -> Generator[dict[str, Any]]:
        """Runs a statement of the SQL subset at one snapshot, and iterates over its rows as dictionaries.

        `parameters` has the JSON value of each `$name`. The timeout applies to each page. If the stream breaks after
        the first row, the iterator raises `UnavailableError`.

        After the last row, `on_warning` receives each `QueryWarning`. With `strict`, the iterator raises
        `InvalidRequestError` instead.
        """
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
        return iterate(cursor)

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
        """Watches the changes to a range after the timestamp `after`, or from now on.

        With `once`, the watch ends when it has caught up. With `progress`, it also yields an event without changes at
        least every 15 s, whose timestamp the application can store. With `previous`, each change has the value
        that it replaced. The timeout applies to each reconnection.
        """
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

    def create_feed(self, name: str, *, prefix: Data, keep: Ttl | None = None, timeout: float | None = None) -> Feed:
        """Creates a feed of the changes to a prefix, from now on. If the same feed exists, it keeps its position.

        A change waits for the consumer for `keep`, by default a day. The user becomes the feed's owner.
        """
        return run(_feed.create(self._retrier, name, prefix, keep, timeout))

    def feeds(self, *, timeout: float | None = None) -> tuple[Feed, ...]:
        """Lists the feeds whose keys the user is allowed to read."""
        return run(_feed.feeds(self._retrier, timeout))

    def delete_feed(self, name: str, *, timeout: float | None = None) -> bool:
        """Removes a feed, releases its history, and returns whether it existed."""
        return run(_feed.delete(self._retrier, name, timeout))

    def follow(
        self, name: str, *, previous: bool = False, once: bool = False, timeout: float | None = None
    ) -> Stream[FeedBatch]:
        """Iterates over the changes of a feed, from its stored position. The options are those of `watch`.

        Advance the feed over each batch before you read the next. Raises `FeedBrokenError` instead of skipping changes.
        """
        return Stream(self._runtime, FeedCursor(self._retrier, name, previous=previous, once=once, timeout=timeout))

    def advance(self, batch: FeedBatch, *, timeout: float | None = None) -> None:
        """Marks a batch as consumed, after its effects outside the cluster. See also `Transaction.advance`."""
        run(_feed.advance(self._retrier, batch, timeout))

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

    def publish(self, channel: Data, message: Data, *, timeout: float | None = None) -> int:
        """Sends a message to the channel's current subscribers, at most once, and returns their number."""
        return run(_pubsub.publish(self._retrier, channel, message, timeout))

    def subscribe(
        self,
        channels: Data | Iterable[Data] = (),
        *,
        patterns: Data | Iterable[Data] = (),
        timeout: float | None = None,
    ) -> Stream[Message | Gap]:
        """Subscribes to channels, and to glob patterns such as `news.*`. Returns once the subscription is active."""
        cursor = SubscriptionCursor(self._retrier, channels, patterns, timeout)
        run(cursor.open())
        return Stream(self._runtime, cursor)

    def lock(self, name: Data, *, ttl: Ttl = DEFAULT_TTL, timeout: float | None = None) -> Lock:
        """Waits without a limit, in a first-come, first-served queue, for a lock. It is not reentrant.

        `ttl`, at least 1 s, is how long the lock outlives its process. The timeout limits an outage during the wait.
        """
        return self.campaign(name, b"", ttl=ttl, timeout=timeout)

    def try_lock(
        self, name: Data, *, wait: float = 0, value: Data = b"", ttl: Ttl = DEFAULT_TTL, timeout: float | None = None
    ) -> Lock | None:
        """Like `lock` or `campaign`, but returns `None` after `wait` seconds. With 0, it does not join the queue."""
        grant = run(Contender(self._leases, name, value, ttl, timeout).try_acquire(wait, threading.Event()))
        return None if grant is None else Lock(grant)

    def campaign(self, name: Data, value: Data, *, ttl: Ttl = DEFAULT_TTL, timeout: float | None = None) -> Lock:
        """Waits to become the leader of an election, which is a lock whose holder publishes `value`."""
        return Lock(run(Contender(self._leases, name, value, ttl, timeout).acquire(threading.Event())))

    def lock_holder(self, name: Data, *, timeout: float | None = None) -> Holder | None:
        """Returns the holder of a lock or the leader of an election, or `None` if there is none."""
        return run(_lock.holder(self._retrier, name, timeout))

    def observe_lock(self, name: Data, *, timeout: float | None = None) -> Stream[Holder | None]:
        """Yields the current holder, and each change of the holder or its value. A brief state can be skipped."""
        return Stream(self._runtime, HolderCursor(self._retrier, name, timeout))

    def register(self, key: Data, value: Data, *, ttl: Ttl = DEFAULT_TTL, timeout: float | None = None) -> Lease:
        """Writes a key that outlives this process by at most `ttl`. Raises `AlreadyRegisteredError` if it is taken."""
        return Lease(run(self._leases.register(key, value, ttl, timeout, threading.Event())))

    def close(self) -> None:
        """Closes all connections. Calls in progress fail, and the outcome of their writes is unknown.

        Locks and registrations that were not released are lost, and expire after their TTL.
        """
        self._pool.close()
        self._leases.abandon()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def connect(path: str | os.PathLike[str] | None = None, **options: Unpack[Options]) -> Client:
    """Creates a client that follows a context file, by default `NODENOMAD_CONTEXT`. `Client` lists the options."""
    return Client(locate(path), **options)
