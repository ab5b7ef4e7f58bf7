"""Server streams that reconnect, with a timeout for each response.

A gRPC deadline covers a whole stream, and the library's iterator has no timeout. A thread therefore waits for each
response. It reads only on demand, so HTTP/2 flow control holds back a node that is faster than the application.
"""

import queue
import threading
import time
from collections.abc import Callable
from typing import Generic, Protocol, TypeVar

import grpc

from ._errors import AttemptError, ClosedError
from ._pool import Gateway
from ._retry import Retrier

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class Rpc(Protocol[T_co]):
    def __next__(self) -> T_co: ...

    def cancel(self) -> bool: ...


class _Connection(Generic[T]):
    """One RPC and the thread that reads it. Each queue holds at most one item, and `close` adds one more."""

    def __init__(self, gateway: Gateway, rpc: Rpc[T]) -> None:
        self.gateway = gateway
        self.began = time.monotonic()
        self._rpc = rpc
        self._demand: queue.SimpleQueue[bool] = queue.SimpleQueue()
        self._responses: queue.SimpleQueue[T | AttemptError | None] = queue.SimpleQueue()
        threading.Thread(target=self._read, name="nodenomad-stream", daemon=True).start()

    def _read(self) -> None:
        try:
            while self._demand.get():
                self._responses.put(next(self._rpc))
            self._responses.put(AttemptError(self.gateway.address, grpc.StatusCode.CANCELLED, "the stream is closed"))
        except StopIteration:
            self._responses.put(None)
        except grpc.RpcError as error:
            self._responses.put(AttemptError.from_grpc(self.gateway.address, error))

    def receive(self, timeout: float) -> T | None:
        self._demand.put(True)
        try:
            response = self._responses.get(timeout=timeout)
        except queue.Empty:
            raise AttemptError(self.gateway.address, grpc.StatusCode.DEADLINE_EXCEEDED, "the stream stalled") from None
        if isinstance(response, AttemptError):
            raise response
        return response

    def close(self) -> None:
        self._rpc.cancel()
        self.gateway.liveness.untrack(self)
        self._demand.put(False)


class Stream(Generic[T]):
    """A stream for one reader. Any thread can close it.

    `start` must begin the RPC after the last response that `receive` has returned. `heartbeat` is the longest time for
    which a healthy stream is silent. If the stream is `endless`, its regular end counts as a broken connection.
    A stream that is not `resumable` keeps the connection of a silent gateway open.
    """

    def __init__(
        self,
        retrier: Retrier,
        method: str,
        start: Callable[[Gateway], Rpc[T]],
        *,
        heartbeat: float = 0,
        endless: bool = False,
        resumable: bool = True,
    ) -> None:
        self.closed = False
        self._retrier = retrier
        self._method = method
        self._start = start
        self._heartbeat = heartbeat
        self._endless = endless
        self._resumable = resumable
        self._connection: _Connection[T] | None = None

    def receive(self, timeout: float | None) -> T | None:
        """Returns the next response, or `None` at the end."""
        if connection := self._connection:
            try:
                return self._next(connection, self._heartbeat + self._retrier.deadline(timeout).per_attempt)
            except AttemptError as error:
                self._retrier.pool.record(connection.gateway, self._method, connection.began, error)
                if not error.retryable:
                    raise error.public() from None
                # A node that fails every stream after its first response must not cause a busy loop.
                self._retrier.pool.closed.wait(max(error.retry_after, connection.began + 0.25 - time.monotonic()))
        return self._retrier.read(self._method, self._connect, self._retrier.deadline(timeout))

    def close(self) -> None:
        self.closed = True
        if connection := self._connection:
            connection.close()

    def _connect(self, gateway: Gateway, timeout: float) -> T | None:
        connection = self._connection = _Connection(gateway, self._start(gateway))
        if not self._resumable:
            gateway.liveness.track(connection, patient=True)
        return self._next(connection, timeout)

    def _next(self, connection: _Connection[T], timeout: float) -> T | None:
        try:
            if self.closed:
                raise ClosedError("the stream is closed")
            response = connection.receive(timeout)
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
