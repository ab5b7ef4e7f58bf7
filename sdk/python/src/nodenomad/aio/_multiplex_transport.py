"""A `Multiplex` stream on an asyncio transport. The calls of one turn of the event loop share a request."""

import asyncio
import contextlib
from typing import Self, cast

from .._multiplex_protocol import READ_BYTES, UNANSWERED_MAX, Endpoint, MultiplexStream, Outcome, frame

# With `CALL_MAX_BYTES`, this keeps a request below the node's limit of 1 MiB.
REQUEST_MAX_CALLS = 128

type _Waiter = asyncio.Future[Outcome]


class TransportStream(MultiplexStream[_Waiter], asyncio.BufferedProtocol):
    """A buffered protocol, because the event loop would otherwise allocate 256 KiB for each read."""

    def __init__(self, endpoint: Endpoint) -> None:
        super().__init__(endpoint)
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._buffer = memoryview(bytearray(READ_BYTES))
        self._opened = asyncio.Event()
        self._queued: list[tuple[bytes, _Waiter]] = []

    @classmethod
    async def open(cls, endpoint: Endpoint, timeout: float) -> Self:
        stream = cls(endpoint)
        try:
            async with asyncio.timeout(timeout):
                # The event loop sets TCP_NODELAY, and verifies the certificate for this host.
                await stream._loop.create_connection(lambda: stream, endpoint.host, endpoint.port, ssl=endpoint.tls)
                await stream._opened.wait()
            stream._check_open()
        except BaseException:
            stream.close()
            raise
        return stream

    async def call(self, request: bytes, timeout: float) -> Outcome:
        if len(self._unanswered) + len(self._queued) >= UNANSWERED_MAX:
            return None
        waiter: _Waiter = self._loop.create_future()
        self._queued.append((request, waiter))
        # A lone call does not pay for another turn of the loop.
        if not self._callers or len(self._queued) == REQUEST_MAX_CALLS:
            self._flush()
        elif len(self._queued) == 1:
            self._loop.call_soon(self._flush)
        timer = self._loop.call_later(timeout, self._expire, waiter)
        self._callers.add(waiter)
        try:
            return await waiter
        finally:
            timer.cancel()
            self._callers.remove(waiter)
            if self.retired:
                self.retire()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.write(self._endpoint.request_head())

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._receive(self._buffer[:nbytes])
        if self._decoder.has_head:
            self._opened.set()

    def eof_received(self) -> None:
        self._end("the connection was closed")

    def connection_lost(self, exc: Exception | None) -> None:
        self._end(repr(exc) if exc else "the connection was closed")
        self._opened.set()

    def _flush(self) -> None:
        queued, self._queued = self._queued, []
        requests = []
        try:
            for request, waiter in queued:
                if self.retired:
                    self._deliver(waiter, None)
                elif not waiter.done():
                    self._register(waiter)
                    requests.append(request)
            if requests and self._transport:
                self._transport.write(frame(b"".join(requests)))
        except BaseException:
            # After a KeyboardInterrupt, the positions of later calls could differ from the node's.
            self.retired = True
            raise

    def _expire(self, waiter: _Waiter) -> None:
        if not waiter.done():
            waiter.set_result(self._time_out())

    def _deliver(self, waiter: _Waiter, outcome: Outcome) -> None:
        if not waiter.done():
            waiter.set_result(outcome)

    def _disconnect(self) -> None:
        # A client can be closed after its event loop.
        with contextlib.suppress(RuntimeError):
            if self._transport:
                self._transport.abort()
