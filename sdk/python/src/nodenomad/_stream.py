"""Server streams that reconnect, with a timeout for each response."""

import time
from collections.abc import Callable, Iterable
from typing import Protocol

import grpc
from google.protobuf.message import Message

from ._errors import AttemptError, ClosedError
from ._gateway import Gateway
from ._retry import Retrier
from ._runtime import Method, Reader, Serializable


class Cursor[T](Protocol):
    """The items of a stream. `_threads.iterate` makes an iterator of it, and `aio.Stream` an asynchronous one."""

    async def next_page(self) -> Iterable[T] | None:
        """Returns more items, or `None` at the end. To lose none, it must not await between a response and a return."""

    def close(self) -> None: ...


class _Connection[Response: Message]:
    def __init__(self, gateway: Gateway, reader: Reader[Response]) -> None:
        self.gateway = gateway
        self.reader = reader
        self.began = time.monotonic()

    def close(self) -> None:
        self.reader.cancel()
        self.gateway.liveness.untrack(self)


class Stream[Request: Serializable, Response: Message]:
    """A stream for one reader. Any thread can close it.

    `request` must return the request that continues after the last response that `receive` has returned. `heartbeat` is
    the longest time for which a healthy stream is silent. If the stream is `endless`, its regular end counts as a
    broken connection. A stream that is not `resumable` keeps the connection of a silent or retired gateway open.
    """

    def __init__(
        self,
        retrier: Retrier,
        method: Method[Request, Response],
        request: Callable[[], Request],
        timeout: float | None,
        *,
        heartbeat: float = 0,
        endless: bool = False,
        resumable: bool = True,
        prefer: Gateway | None = None,
    ) -> None:
        self.closed = False
        self._retrier = retrier
        self._method = method
        self._request = request
        self._timeout = timeout
        self._heartbeat = heartbeat
        self._endless = endless
        self._resumable = resumable
        self._prefer = prefer
        self._connection: _Connection[Response] | None = None
        self._shield = retrier.runtime.shield(self._receive)

    async def receive(self) -> Response | None:
        """Returns the next response, or `None` at the end and after `close`.

        A cancellation leaves the connection open, and the next call returns the response that was pending.
        """
        try:
            response = None if self.closed else await self._shield.run()
        except ClosedError:
            if not self.closed:
                raise
            return None
        if response is None:
            self.close()
        return response

    def close(self) -> None:
        self.closed = True
        self._shield.abandon()
        if connection := self._connection:
            connection.close()

    async def _receive(self) -> Response | None:
        retrier = self._retrier
        if connection := self._connection:
            try:
                return await self._next(connection, self._heartbeat + retrier.deadline(self._timeout).per_attempt)
            except AttemptError as error:
                retrier.pool.record(connection.gateway, self._method.name, connection.began, error)
                if not error.retryable:
                    raise error.public() from None
                # A node that fails every stream after its first response must not cause a busy loop.
                await retrier.runtime.closed.wait(max(error.retry_after, connection.began + 0.25 - time.monotonic()))
        prefer, self._prefer = self._prefer, None
        return await retrier.repeat(self._method.name, self._connect, retrier.deadline(self._timeout), prefer=prefer)

    async def _connect(self, gateway: Gateway, timeout: float) -> Response | None:
        reader = gateway.channel.stream(self._method, self._request(), gateway.metadata)
        connection = self._connection = _Connection(gateway, reader)
        if not self._resumable:
            gateway.liveness.track(connection, patient=True)
        return await self._next(connection, timeout)

    async def _next(self, connection: _Connection[Response], timeout: float) -> Response | None:
        try:
            if self.closed:
                raise ClosedError("the stream is closed")
            response = await connection.reader.read(timeout)
            if response is None and self._endless:
                raise AttemptError(connection.gateway.address, grpc.StatusCode.UNAVAILABLE, "the stream ended")
        except BaseException as error:
            # After a KeyboardInterrupt too, because the pending response would otherwise be delivered out of turn.
            self._connection = None
            connection.close()
            if self.closed and isinstance(error, AttemptError):
                raise ClosedError("the stream is closed") from None
            raise
        return response
