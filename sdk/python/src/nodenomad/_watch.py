"""Watches that resume from their last timestamp, without gaps or duplicates."""

import enum
import weakref
from dataclasses import dataclass
from typing import Self

from ._errors import ClosedError
from ._operations import Bounds
from ._pool import Gateway
from ._proto import kv_pb2
from ._retry import Retrier
from ._stream import Rpc, Stream

# A node sends a progress report at least this often, in seconds.
_HEARTBEAT = 15.0


class ChangeKind(enum.StrEnum):
    """What happened to a key."""

    PUT = "put"
    DELETED = "deleted"
    EXPIRED = "expired"
    COLLECTION = "collection"
    """The key holds a Redis collection that has changed."""
    UNKNOWN = "unknown"
    """A kind of change that is newer than this SDK."""


_KINDS = {
    kv_pb2.CHANGE_KIND_PUT: ChangeKind.PUT,
    kv_pb2.CHANGE_KIND_DELETED: ChangeKind.DELETED,
    kv_pb2.CHANGE_KIND_EXPIRED: ChangeKind.EXPIRED,
    kv_pb2.CHANGE_KIND_COLLECTION: ChangeKind.COLLECTION,
}


@dataclass(frozen=True, slots=True)
class Change:
    """A change to one key. Only a put has a `value` and an expiry."""

    key: bytes
    kind: ChangeKind
    value: bytes
    expires_at_ms: int | None


@dataclass(frozen=True, slots=True)
class Event:
    """The changes of one write or transaction. A progress report has none."""

    ts: int
    changes: tuple[Change, ...]


class Watch:
    """An iterator over events, in timestamp order. `Client.watch` creates it.

    One thread at a time can iterate. Any thread can call `close`, which ends the iteration. After `UnavailableError`,
    iterating again continues without a gap. After `HistoryExpiredError`, read the range again and start a new watch.
    """

    def __init__(
        self, retrier: Retrier, bounds: Bounds, *, after: int, once: bool, progress: bool, timeout: float | None
    ) -> None:
        request = self._request = kv_pb2.ChangesRequest(range=bounds.encode(), after=after, once=once)

        def start(gateway: Gateway) -> Rpc[kv_pb2.ChangesResponse]:
            return gateway.stub.Changes(request, metadata=retrier.pool.metadata)

        self._progress = progress
        self._timeout = timeout
        self._stream = Stream(retrier, "Changes", start, heartbeat=_HEARTBEAT, endless=not once)
        weakref.finalize(self, self._stream.close).atexit = False
        # The first response fixes the meaning of "from now on" before the caller writes anything.
        self._first = self._stream.receive(timeout)
        if self._first is not None and not self._first.changes:
            request.after = max(after, self._first.ts)

    @property
    def after(self) -> int:
        """The timestamp up to which all changes have been delivered. Pass it to a new watch to resume."""
        return self._request.after

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        while (response := self._receive()) is not None:
            self._request.after = max(self.after, response.ts)
            if response.changes or self._progress:
                changes = (
                    Change(c.key, _KINDS.get(c.kind, ChangeKind.UNKNOWN), c.value, c.expires_at_ms or None)
                    for c in response.changes
                )
                return Event(self.after, tuple(changes))
        self.close()
        raise StopIteration

    def _receive(self) -> kv_pb2.ChangesResponse | None:
        if self._stream.closed:
            return None
        first, self._first = self._first, None
        try:
            return first or self._stream.receive(self._timeout)
        except ClosedError:
            if self._stream.closed:
                return None
            raise

    def close(self) -> None:
        """Ends the watch."""
        self._stream.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
