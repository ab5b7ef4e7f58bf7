"""The client's public methods."""

import os
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from typing import Any, Self, TypedDict, TypeVar, Unpack

from ._batch import Batch
from ._breaker import Breaker
from ._context import Context
from ._errors import ContextError
from ._graph import Graph
from ._hooks import Hooks
from ._operations import (
    NO_PREFIX,
    Bounds,
    Condition,
    Data,
    Operation,
    Ttl,
    encode_condition,
    encode_operation,
    to_bytes,
    ttl_ms,
)
from ._pool import Pool
from ._proto import kv_pb2
from ._query import query_request, run_query
from ._range import scan
from ._results import DeleteResult, IncrResult, OperationResult, PutResult, Row, TxnResult, current_row, optional_row
from ._retry import Deadline, Retrier
from ._transaction import Transaction, run_transaction
from ._watch import Watch
from ._write_ids import WriteIds

T = TypeVar("T")
Conditions = Mapping[str, Condition] | Mapping[bytes, Condition] | Mapping[Data, Condition]


class Client:
    """A connection to a cluster. Share one client among all threads, and create a new one after a fork.

    Keys and values are bytes, or text that is encoded as UTF-8. Durations are in seconds. The client connects at its
    first call. Each method's `timeout` overrides the client's.

    Args:
        context: The cluster's addresses and the user's token.
        timeout: The time limit of a call, including its retries.
        attempt_timeout: The time after which a call is retried at another gateway. The default is half its timeout.
            A call leaves a gateway sooner if the gateway does not answer a liveness probe.
        discovery: Whether to use all of the cluster's nodes, and not only the context's gateways.
        breaker_threshold: The number of consecutive transport failures that opens a gateway's circuit breaker.
        breaker_cooldown: The time between probes of a gateway whose breaker is open, while another gateway works.
        hooks: Callbacks for metrics and tracing.
    """

    def __init__(
        self,
        context: Context,
        *,
        timeout: float = 10.0,
        attempt_timeout: float | None = None,
        discovery: bool = True,
        breaker_threshold: int = 3,
        breaker_cooldown: float = 5.0,
        hooks: Sequence[Hooks] = (),
    ) -> None:
        if breaker_threshold < 1 or breaker_cooldown <= 0 or (attempt_timeout is not None and attempt_timeout <= 0):
            raise ValueError("attempt_timeout, breaker_threshold and breaker_cooldown must be positive")
        ids = WriteIds()
        self._pool = Pool(
            context,
            discovery=discovery,
            probe_timeout=Deadline(timeout, attempt_timeout).per_attempt,
            new_breaker=lambda: Breaker(breaker_threshold, breaker_cooldown),
            observe=ids.observe,
            hooks=tuple(hooks),
        )
        self._retrier = Retrier(self._pool, ids, tuple(hooks), timeout, attempt_timeout)

    def get(
        self, key: Data, *, at: int | None = None, stale: bool | None = None, timeout: float | None = None
    ) -> Row | None:
        """Returns the key's row, or `None` if the key does not exist.

        The read is linearizable, unless `at` selects a timestamp or `stale` accepts any replica's state.
        By default, `stale` is true if the key's data class has `reads=stale`.
        """
        request = kv_pb2.GetRequest(key=to_bytes(key), at=at or 0)
        if stale is not None:
            request.consistency = kv_pb2.CONSISTENCY_STALE if stale else kv_pb2.CONSISTENCY_LINEARIZABLE
        return optional_row(self._retrier.get(request, self._retrier.deadline(timeout)))

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Ttl | None = None,
        condition: Condition | None = None,
        timeout: float | None = None,
    ) -> PutResult:
        """Writes the key. The result is false if the condition did not hold."""
        request = kv_pb2.PutRequest(
            key=to_bytes(key),
            value=to_bytes(value),
            ttl_ms=ttl_ms(ttl),
            condition=None if condition is None else encode_condition(condition),
        )
        response = self._retrier.write(
            "Put",
            request,
            lambda gateway, limit: gateway.stub.Put(request, timeout=limit, metadata=self._pool.metadata),
            self._retrier.deadline(timeout),
        )
        return PutResult(response.done, response.ts, current_row(response))

    def delete(self, key: Data, *, condition: Condition | None = None, timeout: float | None = None) -> DeleteResult:
        """Deletes the key. The result is false if the condition did not hold."""
        test = None if condition is None else encode_condition(condition)
        request = kv_pb2.DeleteRequest(key=to_bytes(key), condition=test)
        response = self._retrier.write(
            "Delete",
            request,
            lambda gateway, limit: gateway.stub.Delete(request, timeout=limit, metadata=self._pool.metadata),
            self._retrier.deadline(timeout),
        )
        return DeleteResult(response.done, response.ts, response.existed, current_row(response))

    def incr(self, key: Data, by: int = 1, *, timeout: float | None = None) -> IncrResult:
        """Adds to the decimal 64-bit integer that the key holds. A missing key counts as 0."""
        request = kv_pb2.IncrRequest(key=to_bytes(key), by=by)
        response = self._retrier.write(
            "Incr",
            request,
            lambda gateway, limit: gateway.stub.Incr(request, timeout=limit, metadata=self._pool.metadata),
            self._retrier.deadline(timeout),
        )
        return IncrResult(response.value, response.ts)

    def txn(
        self,
        *,
        conditions: Conditions | None = None,
        then: Iterable[Operation] = (),
        otherwise: Iterable[Operation] = (),
        timeout: float | None = None,
    ) -> TxnResult:
        """Atomically executes `then` if all conditions hold, and `otherwise` if not. A branch can use a key once."""
        request = kv_pb2.TxnRequest(
            conditions=[
                kv_pb2.TxnCondition(key=to_bytes(key), condition=encode_condition(condition))
                for key, condition in (conditions.items() if conditions else ())
            ],
            then=map(encode_operation, then),
            otherwise=map(encode_operation, otherwise),
        )
        response = self._retrier.txn(request, self._retrier.deadline(timeout))
        results = tuple(OperationResult(optional_row(r), r.existed, r.value) for r in response.results)
        return TxnResult(response.done, response.ts, None if response.results_missing else results)

    def transaction(self, function: Callable[[Transaction], T], *, timeout: float | None = None) -> T:
        """Runs `function` as a serializable transaction, and returns its result.

        After a conflict, the function runs again, so it should have no other side effects. It never runs again after
        an unknown outcome. If it raises an exception, nothing is written. The timeout covers all runs.
        """
        return run_transaction(self._retrier, function, self._retrier.deadline(timeout))

    def snapshot(self, *, timeout: float | None = None) -> int:
        """Returns a timestamp at or above every acknowledged write, for use as `at` or `after`."""
        return self._retrier.snapshot(self._retrier.deadline(timeout))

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
    ) -> Generator[Row, None, None]:
        """Iterates over the keys with `prefix`, or from `start` (inclusive) to `end` (exclusive), at one snapshot.

        The timeout applies to each page. The iterator raises `HistoryExpiredError` if its snapshot expires.
        """
        if limit is not None and limit < 0:
            raise ValueError("the limit must not be negative")
        bounds = Bounds.of(prefix, start, end)
        return scan(
            self._retrier, bounds, limit=limit, reverse=reverse, keys_only=keys_only, at=at or 0, timeout=timeout
        )

    def query(
        self,
        sql: str,
        parameters: Mapping[str, Any] | None = None,
        *,
        at: int | None = None,
        max_rows_read: int | None = None,
        timeout: float | None = None,
    ) -> Generator[dict[str, Any], None, None]:
        """Runs a statement of the SQL subset at one snapshot, and iterates over its rows as dictionaries.

        `parameters` has the JSON value of each `$name`. The timeout applies to each page. If the stream breaks after
        the first row, the iterator raises `UnavailableError`.
        """
        return run_query(self._retrier, query_request(sql, parameters or {}, at or 0, max_rows_read), timeout)

    def graph(self, prefix: str) -> Graph:
        """Returns the graph that `nomad graph create` has created under a key prefix. This sends no request."""
        return Graph(self._retrier, prefix)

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
        """Watches the changes to a range after the timestamp `after`, or from now on.

        With `once`, the watch ends when it has caught up. With `progress`, it also yields an event without changes at
        least every 15 s, whose timestamp the application can store. The timeout applies to each reconnection.
        """
        bounds = Bounds.of(prefix, start, end)
        return Watch(self._retrier, bounds, after=after or 0, once=once, progress=progress, timeout=timeout)

    def batch(self, *, group_size: int = 1000, group_bytes: int = 1 << 20, timeout: float | None = None) -> Batch:
        """Starts a batch of writes that is not atomic. The timeout applies to each group."""
        return Batch(self._retrier, group_size=group_size, group_bytes=group_bytes, timeout=timeout)

    def close(self) -> None:
        """Closes all connections. Calls in progress fail, and the outcome of their writes is unknown."""
        self._pool.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _Options(TypedDict, total=False):
    timeout: float
    attempt_timeout: float | None
    discovery: bool
    breaker_threshold: int
    breaker_cooldown: float
    hooks: Sequence[Hooks]


def connect(path: str | os.PathLike[str] | None = None, **options: Unpack[_Options]) -> Client:
    """Creates a client from a context file, by default the one in `NODENOMAD_CONTEXT`. `Client` lists the options."""
    path = path or os.environ.get("NODENOMAD_CONTEXT")
    if not path:
        raise ContextError(
            "no context file was given, and NODENOMAD_CONTEXT is not set", hint="nomad context export --sdk"
        )
    return Client(Context.load(path), **options)
