"""Batches for asyncio."""

import asyncio
from typing import Self

from .._batch import BatchWriter
from .._operations import Data, Ttl, encode_delete, encode_incr, encode_put


class Batch:
    """Like `nodenomad.Batch`. Tasks can share it.

    Cancelling a call while it sends a group ends the batch, and later calls raise `UnknownOutcomeError`.
    """

    def __init__(self, writer: BatchWriter) -> None:
        self._writer = writer
        self._lock = asyncio.Lock()

    @property
    def applied(self) -> int:
        """The number of writes that are known to have taken effect."""
        return self._writer.applied

    @property
    def accepted(self) -> int:
        """The number of writes that were only accepted, under a prefix with `writes=available`."""
        return self._writer.accepted

    async def put(self, key: Data, value: Data, *, ttl: Ttl | None = None) -> None:
        """Adds a write of the key."""
        async with self._lock:
            await self._writer.add(encode_put(key, value, ttl))

    async def delete(self, key: Data) -> None:
        """Adds a deletion of the key."""
        async with self._lock:
            await self._writer.add(encode_delete(key))

    async def incr(self, key: Data, by: int = 1, *, ttl: Ttl | None = None) -> None:
        """Adds an increment of the key. `ttl` applies only if it creates the key."""
        async with self._lock:
            await self._writer.add(encode_incr(key, by, ttl))

    async def flush(self) -> None:
        """Returns once all writes that were added have taken effect."""
        async with self._lock:
            await self._writer.flush()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        async with self._lock:
            await self._writer.end(flush=error_type is None)
