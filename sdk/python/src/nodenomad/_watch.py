"""Watches that resume from their last timestamp, without gaps or duplicates."""

import enum
from dataclasses import dataclass

from . import _threads
from ._errors import UnsupportedError
from ._methods import CHANGES
from ._operations import Bounds
from ._proto import kv_pb2
from ._retry import Retrier
from ._runtime import Runtime
from ._stream import Stream

# A node sends a progress report at least this often, in seconds.
HEARTBEAT = 15.0


class ChangeKind(enum.StrEnum):
    """What happened to a key."""

    PUT = "put"
    DELETED = "deleted"
    EXPIRED = "expired"
    COLLECTION = "collection"
    """The key holds a set, a map or a list that has changed."""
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
    """A change to one key. Only a put has a `value` and an expiry.

    `previous` is the value before the change, if it was requested and the key held a plain value.
    """

    key: bytes
    kind: ChangeKind
    value: bytes
    expires_at_ms: int | None
    previous: bytes | None = None


@dataclass(frozen=True, slots=True)
class Event:
    """The changes of one write or transaction. A progress report has none."""

    ts: int
    changes: tuple[Change, ...]


def decode_changes(response: kv_pb2.ChangesResponse) -> tuple[Change, ...]:
    def decode(c: kv_pb2.Change) -> Change:
        previous = c.previous.value if c.previous.HasField("value") else None
        return Change(c.key, _KINDS.get(c.kind, ChangeKind.UNKNOWN), c.value, c.expires_at_ms or None, previous)

    return tuple(map(decode, response.changes))


class WatchCursor:
    """Each page is one event. The position advances only when `next_page` returns, so a cancellation loses nothing."""

    def __init__(
        self,
        retrier: Retrier,
        bounds: Bounds,
        *,
        after: int | None,
        once: bool,
        progress: bool,
        previous: bool,
        timeout: float | None,
    ) -> None:
        request = self._request = kv_pb2.ChangesRequest(
            range=bounds.encode(), after=after or 0, once=once, previous=previous
        )
        self._progress = progress
        self._stream = Stream(retrier, CHANGES, lambda: request, timeout, heartbeat=HEARTBEAT, endless=not once)
        self._opened = False
        self._first: kv_pb2.ChangesResponse | None = None

    @property
    def after(self) -> int:
        return self._request.after

    async def open(self) -> None:
        """Waits for the first response, which fixes the meaning of "from now on" before the caller writes anything."""
        if not self._opened:
            self._first = await self._stream.receive()
            self._opened = True
            if self._first is not None and not self._first.changes:
                self._request.after = max(self.after, self._first.ts)

    async def next_page(self) -> tuple[Event] | None:
        self._opened = True
        while not self._stream.closed and (response := self._first or await self._stream.receive()) is not None:
            self._first = None
            if self._request.previous and not all(change.HasField("previous") for change in response.changes):
                self.close()
                raise UnsupportedError("previous values need nodes of release 0.6.0 or later")
            self._request.after = max(self.after, response.ts)
            if response.changes or self._progress:
                return (Event(self.after, decode_changes(response)),)
        return None

    def close(self) -> None:
        self._stream.close()


class Watch(_threads.Stream[Event]):
    """An iterator over events, in timestamp order. `Client.watch` creates it.

    One thread at a time can iterate. Any thread can call `close`, which ends the iteration. After `UnavailableError`,
    iterating again continues without a gap. After `HistoryExpiredError`, read the range again and start a new watch.
    """

    def __init__(self, runtime: Runtime, cursor: WatchCursor) -> None:
        super().__init__(runtime, cursor)
        self._watch = cursor
        _threads.run(cursor.open())

    @property
    def after(self) -> int:
        """The timestamp up to which all changes have been delivered. Pass it to a new watch to resume."""
        return self._watch.after
