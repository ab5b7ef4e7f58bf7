"""Locks and registered keys for asyncio."""

import asyncio
from collections.abc import Callable, Coroutine, Generator
from typing import Any, Self

from .._lease import Keeper
from .._lock import BaseLock, Grant
from .._operations import Data


class Lease:
    """Like `nodenomad.Lease`. A task renews it, so blocking the event loop for a third of the TTL can lose it."""

    def __init__(self, keeper: Keeper[asyncio.Event]) -> None:
        self._keeper = keeper

    @property
    def lost(self) -> asyncio.Event:
        """Set when the lease is lost or released. That is final: stop the work that needs the lease."""
        return self._keeper.lost

    async def release(self, *, timeout: float | None = None) -> None:
        """Unlocks, resigns or deregisters. Call it after a loss too, once the work has stopped. It can be repeated."""
        await self._keeper.release(timeout)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        await self._keeper.exit(error_type)


class Lock(BaseLock, Lease):
    """Like `nodenomad.Lock`."""

    def __init__(self, grant: Grant[asyncio.Event]) -> None:
        super().__init__(grant.keeper)
        self._grant = grant

    async def proclaim(self, value: Data, *, timeout: float | None = None) -> None:
        """Publishes another value without a new election. Raises `LeaseLostError` if the lock is no longer held."""
        await self._grant.proclaim(value, timeout)


class Pending[L: Lease]:
    """A lease that `await` or `async with` obtains. The end of the block releases it."""

    def __init__(self, obtain: Callable[[], Coroutine[Any, Any, L]]) -> None:
        self._obtain = obtain

    def __await__(self) -> Generator[Any, None, L]:
        return self._obtain().__await__()

    async def __aenter__(self) -> L:
        self._lease = await self._obtain()
        return self._lease

    async def __aexit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        await self._lease.__aexit__(error_type)
