"""Locks and elections. The nodes keep the queue; the client repeats one idempotent request until it has the lock."""

import asyncio
import contextlib
import math
import os
import re
import secrets
import socket
import threading
import time
from dataclasses import dataclass
from typing import Any

from ._errors import ClosedError, Error, LeaseLostError
from ._gateway import Gateway
from ._lease import Keeper, Lease, Leases, Terms, is_old
from ._methods import ACQUIRE_LOCK, GET_LOCK, OBSERVE_LOCK, RELEASE_LOCK, RENEW_LOCK
from ._operations import Data, Ttl, ValueIs, to_bytes, ttl_ms
from ._proto import coordination_pb2 as pb
from ._retry import Deadline, Retrier
from ._stream import Stream
from ._threads import run

# A node repeats the state of an observed lock at least this often, in seconds.
_HEARTBEAT = 15.0
# A node waits for at most half of a request's deadline, which must be below 60 s.
_MAX_WAIT = 29.0
# How long a failed or cancelled call waits for its release.
LEAVE_TIMEOUT = 1.0


@dataclass(frozen=True, slots=True)
class Holder:
    """The holder of a lock or the leader of an election, with its fencing token and its published value."""

    id: str
    token: int
    value: bytes


@dataclass(frozen=True, slots=True)
class Grant[Event: threading.Event | asyncio.Event]:
    contender: Contender
    response: pb.LockResponse
    keeper: Keeper[Event]

    async def proclaim(self, value: Data, timeout: float | None) -> None:
        if self.keeper.lost.is_set() or not await self.contender.proclaim(value, timeout):
            self.keeper.end()
            raise LeaseLostError("cannot publish the value, because the lock is no longer held")


class Contender:
    """The requests of one acquisition, which all carry its holder ID."""

    def __init__(self, leases: Leases, name: Data, value: Data, ttl: Ttl, timeout: float | None) -> None:
        host = re.sub(r"[^!-~]", "", socket.gethostname())[:64]
        self._leases = leases
        self._retrier = leases.retrier
        self._name = to_bytes(name)
        self._holder = f"{host}:{os.getpid()} {secrets.token_hex(12)}"
        self._value = to_bytes(value)
        self._ttl_ms = ttl_ms(ttl)
        self._ttl = self._ttl_ms / 1000
        self._timeout = timeout
        self._until = math.inf
        self._abandoned = False
        self._attempts = 0
        self._sent_at = 0.0
        self._gateway: Gateway | None = None

    async def acquire[Event: threading.Event | asyncio.Event](self, lost: Event) -> Grant[Event]:
        grant = await self.try_acquire(math.inf, lost)
        assert grant, "an unlimited wait ends only with the lock or an error"
        return grant

    async def try_acquire[Event: threading.Event | asyncio.Event](
        self, wait: float, lost: Event
    ) -> Grant[Event] | None:
        """Leaves the queue unless it returns the lock."""
        if not wait >= 0:
            raise ValueError("the time to wait must not be negative")
        self._until = time.monotonic() + wait
        try:
            # After a cancelled request, no release would be certain to come last, so the request continues.
            response = await self._retrier.runtime.shield(self._wait).run()
            if not response.held and (wait > 0 or self._attempts > 1):
                await self._leave(self._timeout)
        except Exception, asyncio.CancelledError, KeyboardInterrupt, SystemExit:
            self._abandoned = True
            # A background task would not do, because the application may close the client next.
            await self._leave(LEAVE_TIMEOUT)
            raise
        if not response.held:
            return None
        terms = Terms(self._ttl, self._sent_at, self._renew, self._release)
        return Grant(self, response, Keeper(self._leases, terms, lost))

    async def proclaim(self, value: Data, timeout: float | None) -> bool:
        request = pb.RenewLockRequest(name=self._name, holder=self._holder, ttl_ms=self._ttl_ms, value=to_bytes(value))
        return (await self._retrier.write_idempotent(RENEW_LOCK, request, self._retrier.deadline(timeout))).held

    async def _wait(self) -> pb.LockResponse:
        try:
            while True:
                response = await self._step()
                if response.held and is_old(self._sent_at, self._ttl):
                    response = await self._step()
                if response.held or time.monotonic() >= self._until:
                    return response
        finally:
            if self._abandoned:
                # The caller's release may have overtaken the request that has now ended.
                await self._leave(self._timeout)

    async def _step(self) -> pb.LockResponse:
        limits = self._retrier.deadline(self._timeout)
        wait = self._next_wait()
        deadline = Deadline(max(limits.remaining + wait, 0.001), max(limits.per_attempt, 2 * wait))
        return await self._retrier.repeat(ACQUIRE_LOCK.name, self._send, deadline)

    async def _send(self, gateway: Gateway, limit: float) -> pb.LockResponse:
        if self._abandoned:
            raise ClosedError("the wait for the lock was cancelled")
        wait_ms = math.ceil(self._next_wait() * 1000)
        request = pb.AcquireLockRequest(
            name=self._name, holder=self._holder, ttl_ms=self._ttl_ms, wait_ms=wait_ms, value=self._value
        )
        self._attempts += 1
        self._gateway = gateway
        self._sent_at = time.monotonic()
        return await gateway.channel.call(ACQUIRE_LOCK, request, limit, gateway.metadata)

    def _next_wait(self) -> float:
        return min(max(self._until - time.monotonic(), 0), self._ttl / 3, _MAX_WAIT)

    async def _renew(self, deadline: Deadline) -> bool:
        request = pb.RenewLockRequest(name=self._name, holder=self._holder, ttl_ms=self._ttl_ms)
        return (await self._retrier.read(RENEW_LOCK, request, deadline)).held

    async def _release(self, deadline: Deadline) -> None:
        request = pb.ReleaseLockRequest(name=self._name, holder=self._holder)
        await self._retrier.write_idempotent(RELEASE_LOCK, request, deadline, prefer=self._gateway)

    async def _leave(self, timeout: float | None) -> None:
        if self._attempts:
            # If the release fails, the entry expires.
            with contextlib.suppress(Error):
                await self._release(self._retrier.deadline(timeout))


async def holder(retrier: Retrier, name: Data, timeout: float | None) -> Holder | None:
    return _decode(await retrier.read(GET_LOCK, pb.GetLockRequest(name=to_bytes(name)), retrier.deadline(timeout)))


def _decode(response: pb.LockResponse) -> Holder | None:
    return Holder(response.holder, response.token, response.value) if response.held else None


class HolderCursor:
    """Drops the repetitions that a node sends as heartbeats and after a reconnection."""

    def __init__(self, retrier: Retrier, name: Data, timeout: float | None) -> None:
        request = pb.GetLockRequest(name=to_bytes(name))
        self._stream = Stream(retrier, OBSERVE_LOCK, lambda: request, timeout, heartbeat=_HEARTBEAT, endless=True)
        self._last: tuple[Holder | None] | None = None

    async def next_page(self) -> tuple[Holder | None] | None:
        while (response := await self._stream.receive()) is not None:
            if (page := (_decode(response),)) != self._last:
                self._last = page
                return page
        return None

    def close(self) -> None:
        self._stream.close()


class BaseLock:
    """What the locks of both clients have in common."""

    _grant: Grant[Any]

    @property
    def id(self) -> str:
        """The ID under which others see this holder."""
        return self._grant.response.holder

    @property
    def token(self) -> int:
        """The fencing token, which is higher than that of every earlier acquisition. Send it to other systems."""
        return self._grant.response.token

    @property
    def condition(self) -> dict[bytes, ValueIs]:
        """For the `conditions` of `Client.txn`. It holds while this acquisition lasts, and never again."""
        return {self._grant.response.fence_key: ValueIs(self._grant.response.fence_value)}


class Lock(BaseLock, Lease):
    """One acquisition of a lock, or one term of a leader."""

    def __init__(self, grant: Grant[threading.Event]) -> None:
        super().__init__(grant.keeper)
        self._grant = grant

    def proclaim(self, value: Data, *, timeout: float | None = None) -> None:
        """Publishes another value without a new election. Raises `LeaseLostError` if the lock is no longer held."""
        run(self._grant.proclaim(value, timeout))
