"""The runtime of the synchronous client. Its coroutines block the calling thread, and never suspend."""

import importlib
import queue
import sys
import threading
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterator
from typing import Any, Self

import grpc
from google.protobuf.message import Message

from ._errors import AttemptError
from ._multiplex_protocol import Endpoint
from ._multiplex_socket import SocketStream
from ._runtime import ChannelOptions, Metadata, Method, Runtime, Serializable, Trailers, supervise, target
from ._stream import Cursor


def run[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine of the shared logic in the calling thread."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    coroutine.close()
    raise AssertionError("shared code must wait only through its runtime")


def iterate[T](cursor: Cursor[T]) -> Generator[T]:
    try:
        while (page := run(cursor.next_page())) is not None:
            yield from page
    finally:
        cursor.close()


class Stream[T]:
    """An endless iterator for one thread at a time. Any thread can call `close`, which ends the iteration.

    After `UnavailableError`, iterating again reconnects.
    """

    def __init__(self, runtime: Runtime, cursor: Cursor[T]) -> None:
        self._cursor = cursor
        self._page: Iterator[T] = iter(())
        runtime.finalize(self, cursor.close)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        while True:
            for item in self._page:
                return item
            page = run(self._cursor.next_page())
            if page is None:
                raise StopIteration
            self._page = iter(page)

    def close(self) -> None:
        """Ends the iteration."""
        self._page = iter(())
        self._cursor.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _Reader[T]:
    """A gRPC deadline covers a whole stream, and the library's iterator has no timeout, so a thread reads it.

    Each queue holds at most one item, and `cancel` adds one more.
    """

    def __init__(self, address: str, rpc: Any) -> None:
        self._address = address
        self._rpc = rpc
        self._demand: queue.SimpleQueue[bool] = queue.SimpleQueue()
        self._responses: queue.SimpleQueue[T | AttemptError | None] = queue.SimpleQueue()
        threading.Thread(target=self._serve, name="nodenomad-stream", daemon=True).start()

    def _serve(self) -> None:
        try:
            while self._demand.get():
                self._responses.put(next(self._rpc))
            self._responses.put(AttemptError.closed(self._address))
        except StopIteration:
            self._responses.put(None)
        except grpc.RpcError as error:
            self._responses.put(AttemptError.from_grpc(self._address, error))

    async def read(self, timeout: float) -> T | None:
        self._demand.put(True)
        try:
            response = self._responses.get(timeout=timeout)
        except queue.Empty:
            raise AttemptError.stalled(self._address) from None
        if isinstance(response, AttemptError):
            raise response
        return response

    def cancel(self) -> None:
        self._rpc.cancel()
        self._demand.put(False)


def _cooperate_with_gevent() -> None:
    """Under gevent, threads are greenlets, so a wait inside gRPC would block the whole process."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey and monkey.is_module_patched("threading"):
        importlib.import_module("grpc.experimental.gevent").init_gevent()


class _Channel:
    def __init__(self, address: str, channel: grpc.Channel) -> None:
        self._address = address
        self._channel = channel
        self._stubs: dict[object, Any] = {}
        self._closed = False

    async def call[Request: Serializable, Response: Message](
        self,
        method: Method[Request, Response],
        request: Request,
        timeout: float,
        metadata: Metadata,
        gzip: bool = False,
        on_trailers: Callable[[Trailers], None] | None = None,
    ) -> Response:
        response: Response
        response, rpc = self._invoke(self._unary_stub, method, request, timeout, metadata, gzip)
        if on_trailers:
            on_trailers(rpc.trailing_metadata() or ())
        return response

    def stream[Request: Serializable, Response: Message](
        self, method: Method[Request, Response], request: Request, metadata: Metadata
    ) -> _Reader[Response]:
        return _Reader(self._address, self._invoke(self._channel.unary_stream, method, request, None, metadata))

    def _unary_stub(self, *method: Any) -> Any:
        return self._channel.unary_unary(*method).with_call

    def _invoke(
        self,
        new_stub: Any,
        method: Method[Any, Any],
        request: object,
        timeout: float | None,
        metadata: Metadata,
        gzip: bool = False,
    ) -> Any:
        try:
            if (stub := self._stubs.get(method)) is None:
                stub = self._stubs[method] = new_stub(method.path, method.serialize, method.parse)
            return stub(
                request, timeout=timeout, metadata=metadata, compression=grpc.Compression.Gzip if gzip else None
            )
        except grpc.RpcError as error:
            raise AttemptError.from_grpc(self._address, error) from None
        except ValueError:
            if self._closed:
                raise AttemptError.closed(self._address) from None
            raise

    def close(self) -> None:
        self._closed = True
        self._channel.close()


class _Signal:
    def __init__(self) -> None:
        self._event = threading.Event()

    def set(self) -> None:
        self._event.set()

    def is_set(self) -> bool:
        return self._event.is_set()

    async def wait(self, timeout: float) -> bool:
        return self._event.wait(timeout)


class _Shield[T]:
    """A thread cannot be cancelled, so the function runs in its caller."""

    def __init__(self, function: Callable[[], Awaitable[T]]) -> None:
        self._function = function

    def run(self) -> Awaitable[T]:
        return self._function()

    def abandon(self) -> None:
        pass


class ThreadRuntime(Runtime):
    def __init__(self) -> None:
        super().__init__()
        _cooperate_with_gevent()
        self._main_thread = threading.main_thread().ident

    def channel(self, address: str, credentials: grpc.ChannelCredentials | None, options: ChannelOptions) -> _Channel:
        if credentials is None:
            return _Channel(address, grpc.insecure_channel(target(address), options))
        return _Channel(address, grpc.secure_channel(target(address), credentials, options))

    async def open_multiplex(self, endpoint: Endpoint, timeout: float) -> SocketStream:
        return SocketStream.open(endpoint, timeout)

    def blocks_in_main_thread(self) -> bool:
        return threading.get_ident() == self._main_thread

    def signal(self) -> _Signal:
        return _Signal()

    def shield[T](self, function: Callable[[], Awaitable[T]]) -> _Shield[T]:
        return _Shield(function)

    def spawn(self, name: str, function: Callable[[], Awaitable[None]]) -> None:
        threading.Thread(target=lambda: run(supervise(name, function)), name=f"nodenomad-{name}", daemon=True).start()

    def finalize(self, owner: object, close: Callable[[], None]) -> None:
        weakref.finalize(owner, close).atexit = False

    def check_caller(self) -> None:
        """Any thread can use the client."""
