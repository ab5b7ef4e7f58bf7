"""Leases, which keep a lock or a registered key alive. coordination.proto states the rules.

A lease counts from the moment at which its last confirmed request was sent. It is renewed after a third of its TTL, and
is lost after two thirds. The holder thus has the last third to stop before another client can take its place.
"""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Self

from ._errors import AlreadyRegisteredError, Error
from ._methods import DEREGISTER, REGISTER
from ._operations import Data, Ttl, to_bytes, ttl_ms
from ._proto import coordination_pb2
from ._retry import Deadline, Retrier
from ._runtime import log
from ._threads import run

DEFAULT_TTL = 15.0
# The pause after a renewal was refused. A new context file can still let the next one succeed.
_FAILURE_PAUSE = 0.2

# The event through which the application learns of a loss.


@dataclass(frozen=True, slots=True)
class Terms:
    """`sent_at` is when the granted request was sent. `renew` returns whether the lease was still held."""

    ttl: float
    sent_at: float
    renew: Callable[[Deadline], Awaitable[bool]]
    release: Callable[[Deadline], Awaitable[object]]


def is_old(sent_at: float, ttl: float) -> bool:
    """Returns whether a lease that was just granted must be renewed before the application can use it."""
    return time.monotonic() - sent_at > ttl / 2


class Keeper[Event: threading.Event | asyncio.Event]:
    """Renews one lease in the background until it is released or lost. Thread-safe."""

    def __init__(self, leases: Leases, terms: Terms, lost: Event) -> None:
        self._retrier = leases.retrier
        self._active = leases.active
        self._terms = terms
        self._lost = lost
        self._lost_at = terms.sent_at + terms.ttl * 2 / 3
        self._ended = self._retrier.runtime.signal()
        self._released = False
        self._active.add(self)
        self._retrier.runtime.spawn("lease", self._keep_alive)

    @property
    def lost(self) -> Event:
        # The background task cannot run while the process is frozen or its event loop is blocked.
        if time.monotonic() >= self._lost_at:
            self.end()
        return self._lost

    def end(self) -> None:
        self._lost.set()
        self._ended.set()
        self._active.discard(self)

    async def release(self, timeout: float | None) -> None:
        self.end()
        if not self._released:
            await self._terms.release(self._retrier.deadline(timeout))
            self._released = True

    async def exit(self, error_type: type[BaseException] | None) -> None:
        """Ends a `with` block. A failed release does not hide the exception of the block."""
        try:
            await self.release(None)
        except Error as error:
            if error_type is None:
                raise
            log.warning("cannot release a lease, which will expire: %s", error)

    async def _keep_alive(self) -> None:
        third = self._terms.ttl / 3
        renew_at = self._terms.sent_at + third
        try:
            while not self._retrier.runtime.closed.is_set() and not await self._ended.wait(renew_at - time.monotonic()):
                now = time.monotonic()
                if now >= self._lost_at:
                    return
                try:
                    if not await self._terms.renew(Deadline(self._lost_at - now, third / 2)):
                        return
                except Error as error:
                    log.warning("cannot renew a lease: %s", error)
                    renew_at = min(time.monotonic() + _FAILURE_PAUSE, self._lost_at)
                else:
                    self._lost_at = now + 2 * third
                    renew_at = now + third
        finally:
            self.end()


class Leases:
    """The leases that one client renews."""

    def __init__(self, retrier: Retrier) -> None:
        self.retrier = retrier
        self.active: set[Keeper[Any]] = set()

    def abandon(self) -> None:
        for keeper in self.active.copy():
            keeper.end()

    async def register[Event: threading.Event | asyncio.Event](
        self, key: Data, value: Data, ttl: Ttl, timeout: float | None, lost: Event
    ) -> Keeper[Event]:
        retrier = self.retrier
        create = coordination_pb2.RegisterRequest(key=to_bytes(key), value=to_bytes(value), ttl_ms=ttl_ms(ttl))
        extend = coordination_pb2.RegisterRequest(key=create.key, value=create.value, ttl_ms=create.ttl_ms, renew=True)
        remove = coordination_pb2.DeregisterRequest(key=create.key, value=create.value)
        seconds = create.ttl_ms / 1000

        async def register() -> float:
            sent_at = time.monotonic()
            if not (await retrier.write_idempotent(REGISTER, create, retrier.deadline(timeout))).registered:
                raise AlreadyRegisteredError("cannot register the key, because it has another value", key=create.key)
            return sent_at

        async def renew(deadline: Deadline) -> bool:
            return (await retrier.read(REGISTER, extend, deadline)).registered

        sent_at = await register()
        if is_old(sent_at, seconds):
            sent_at = await register()
        terms = Terms(seconds, sent_at, renew, lambda deadline: retrier.write_idempotent(DEREGISTER, remove, deadline))
        return Keeper(self, terms, lost)


class Lease:
    """A registered key or a lock. A thread renews it until it is released or lost. A `with` block releases it."""

    def __init__(self, keeper: Keeper[threading.Event]) -> None:
        self._keeper = keeper

    @property
    def lost(self) -> threading.Event:
        """Set when the lease is lost or released. That is final: stop the work that needs the lease."""
        return self._keeper.lost

    def release(self, *, timeout: float | None = None) -> None:
        """Unlocks, resigns or deregisters. Call it after a loss too, once the work has stopped. It can be repeated."""
        run(self._keeper.release(timeout))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        run(self._keeper.exit(error_type))
