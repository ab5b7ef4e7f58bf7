"""Asynchronous iterators that survive a cancellation.

They are not asynchronous generators, because a cancellation ends a generator: the next read would look like the end of
the stream.
"""

from collections.abc import Generator, Iterator
from typing import Any, Self

from .._pubsub import Gap, Message, SubscriptionCursor
from .._runtime import Runtime
from .._stream import Cursor
from .._watch import Event, WatchCursor


class Stream[T]:
    """An asynchronous iterator for one task at a time. A cancelled read loses nothing: the next read continues it.

    To stop early, use `async with` or `close`. A stream that the application drops is also closed.
    """

    def __init__(self, runtime: Runtime, cursor: Cursor[T]) -> None:
        self._cursor = cursor
        self._page: Iterator[T] = iter(())
        runtime.finalize(self, cursor.close)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        while True:
            for item in self._page:
                return item
            page = await self._cursor.next_page()
            if page is None:
                raise StopAsyncIteration
            self._page = iter(page)

    async def close(self) -> None:
        """Ends the iteration, also for a task that is waiting for an item."""
        self._page = iter(())
        self._cursor.close()

    # For `contextlib.aclosing`.
    aclose = close

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class Watch(Stream[Event]):
    """A stream of events, in timestamp order. `Client.watch` creates it.

    The watch starts at `async with` or `await`, and otherwise at its first read. After `UnavailableError`, reading
    again continues without a gap. After `HistoryExpiredError`, read the range again and start a new watch.
    """

    def __init__(self, runtime: Runtime, cursor: WatchCursor) -> None:
        super().__init__(runtime, cursor)
        self._watch = cursor

    @property
    def after(self) -> int:
        """The timestamp up to which all changes have been delivered. Pass it to a new watch to resume."""
        return self._watch.after

    async def __aenter__(self) -> Self:
        await self._watch.open()
        return self

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()


class Subscription(Stream[Message | Gap]):
    """A stream of messages and gaps. It starts at `async with` or `await`, and otherwise at its first read."""

    def __init__(self, runtime: Runtime, cursor: SubscriptionCursor) -> None:
        super().__init__(runtime, cursor)
        self._subscription = cursor

    async def __aenter__(self) -> Self:
        await self._subscription.open()
        return self

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()
