"""The asyncio client behind the interface of the synchronous one, so that one test covers both."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from typing import Any, Self

from nodenomad import aio

_WRAPPED = (aio.Stream, aio.Batch, aio.Graph, aio.Lease, aio.Set, aio.Map, aio.List)


class Blocking:
    """Executes the methods of an object from `nodenomad.aio` on an event loop in another thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop, target: Any) -> None:
        self._loop = loop
        self._target = target

    def _wait(self, awaitable: Awaitable[Any]) -> Any:
        async def wait() -> Any:
            return await awaitable

        return asyncio.run_coroutine_threadsafe(wait(), self._loop).result()

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._target, name)
        if not inspect.ismethod(member):
            return member

        def call(*arguments: Any, **options: Any) -> Any:
            result = member(*arguments, **options)
            if inspect.isawaitable(result):
                result = self._wait(result)
            return Blocking(self._loop, result) if isinstance(result, _WRAPPED) else result

        return call

    def transaction(self, function: Callable[[Any], Any], **options: Any) -> Any:
        def body(txn: aio.Transaction) -> Awaitable[Any]:
            return asyncio.to_thread(function, Blocking(self._loop, txn))

        return self._wait(self._target.transaction(body, **options))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        item = self._wait(anext(self._target, self))
        if item is self:
            raise StopIteration
        return item

    def __enter__(self) -> Self:
        self._wait(self._target.__aenter__())
        return self

    def __exit__(self, *error: object) -> None:
        self._wait(self._target.__aexit__(*error))
