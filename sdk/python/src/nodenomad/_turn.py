"""Turns: after a conflict, the next run of a transaction waits until it has the keys to itself.

A conflict carries a ticket. The run's first snapshot request redeems it, and its commit ends the turn. See
`SnapshotRequest` in kv.proto.
"""

import asyncio
import contextlib
import os
import secrets

from ._breaker import backoff
from ._errors import ConflictError, Error, UnavailableError
from ._methods import TXN
from ._proto import kv_pb2
from ._retry import Retrier

# A commit with less time than this would probably time out, and turn a conflict into an unknown outcome.
_COMMIT_MIN_SECONDS = 0.1
# A turn ends by itself, so its release is not worth a long wait.
_RELEASE_SECONDS = 0.5
_FUNCTIONS_MAX = 1024
_PROCESS = secrets.randbits(63) | 1 << 63


class Turn:
    """The conflicts and the current turn of one transaction."""

    def __init__(self, retrier: Retrier, timeout: float | None, function: object) -> None:
        self.retrier = retrier
        self.deadline = retrier.deadline(timeout)
        self._function = getattr(function, "__code__", type(function))
        self._conflict: ConflictError | None = None
        self._conflicts = 0
        # A function that has never conflicted may only read, so it must not wait.
        self._must_ask = self._function in retrier.conflicted_functions
        self._asking = asyncio.Lock()
        self._ticket = b""
        self._at = 0

    async def snapshot(self, request: kv_pb2.SnapshotRequest) -> kv_pb2.SnapshotResponse:
        """Sends a snapshot request. The first one of a run waits for the turn."""
        if self._must_ask:
            async with self._asking:
                while self._must_ask:
                    request.ticket, request.client = self._ticket, _PROCESS ^ os.getpid()
                    response = await self.retrier.request_snapshot(request, self.deadline)
                    self._ticket, self._at, self._must_ask = response.ticket, response.at, response.queued
                    if not response.queued:
                        return response
                    key = request.reading[0].start if request.reading else b""
                    self._conflict = self._conflict or ConflictError("other transactions came first", key=key)
        return await self.retrier.request_snapshot(request, self.deadline)

    async def commit(self, request: kv_pb2.TxnRequest) -> int | None:
        """Returns the commit timestamp, or `None` after a conflict if there is time for another run."""
        if self._conflict and self.deadline.remaining < _COMMIT_MIN_SECONDS:
            raise self._conflict
        request.ticket = self._take_held_ticket()
        try:
            # After a conflict, a transaction with a read set must read again.
            return (await self.retrier.write(TXN, request, self.deadline, retry_conflicts=not request.at)).ts
        except ConflictError as conflict:
            self._conflict, self._conflicts = conflict, self._conflicts + 1
            self._ticket, self._must_ask = conflict._ticket, bool(conflict._ticket)
            if not await self.retrier.pause(0 if self._ticket else backoff(self._conflicts), self.deadline):
                raise
            if self._ticket:
                if len(self.retrier.conflicted_functions) >= _FUNCTIONS_MAX:
                    self.retrier.conflicted_functions.clear()
                self.retrier.conflicted_functions.add(self._function)
            return None

    async def release(self) -> None:
        """Ends the turn of a run that does not commit."""
        if ticket := self._take_held_ticket():
            deadline = self.retrier.deadline(_RELEASE_SECONDS)
            deadline.gateway = self.deadline.gateway
            with contextlib.suppress(Error):
                await self.retrier.read(TXN, kv_pb2.TxnRequest(at=self._at, ticket=ticket), deadline)

    async def fail(self, error: Exception) -> None:
        """Ends a transaction that has failed. Raises the conflict instead of the timeout that it has caused."""
        is_late = self.deadline.remaining < _COMMIT_MIN_SECONDS
        await self.release()
        if self._conflict and is_late and isinstance(error, UnavailableError):
            raise self._conflict from error

    def _take_held_ticket(self) -> bytes:
        ticket, self._ticket = self._ticket, b""
        return b"" if self._must_ask else ticket
