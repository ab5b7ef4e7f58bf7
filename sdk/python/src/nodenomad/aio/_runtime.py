"""The runtime of the asyncio client, on `grpc.aio`. It belongs to the event loop that makes the first call."""

import asyncio
import contextlib
import contextvars
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any

import grpc
import grpc.aio
from google.protobuf.message import Message

from .._errors import AttemptError, ClosedError
from .._multiplex_protocol import Endpoint
from .._runtime import ChannelOptions, Metadata, Method, Runtime, Serializable, Trailers, supervise, target
from ._multiplex_transport import TransportStream


async def _complete[T](address: str, rpc: Awaitable[T]) -> T:
    """Awaits an RPC, and raises `CancelledError` only if the calling task was cancelled.

    The library also raises that error when the RPC's channel is closed, and can turn a cancellation into a status.
    """
    task = asyncio.current_task()
    assert task, "gRPC calls run in a task"
    # The count is above 0 in a task that cleans up after a cancellation.
    cancellations = task.cancelling()
    try:
        return await rpc
    except asyncio.CancelledError:
        if task.cancelling() > cancellations:
            raise
        raise AttemptError.closed(address) from None
    except grpc.RpcError as error:
        if task.cancelling() > cancellations:
            raise asyncio.CancelledError from None
        raise AttemptError.from_grpc(address, error) from None


class _Reader[T]:
    def __init__(self, address: str, rpc: grpc.aio.UnaryStreamCall[Any, T]) -> None:
        self._address = address
        self._rpc = rpc
        self._responses: AsyncIterator[T] = aiter(rpc)

    async def read(self, timeout: float) -> T | None:
        try:
            async with asyncio.timeout(timeout):
                return await _complete(self._address, anext(self._responses, None))
        except TimeoutError:
            raise AttemptError.stalled(self._address) from None

    def cancel(self) -> None:
        self._rpc.cancel()


class _Channel:
    """Creates the library's channel at the first RPC, so that a client can be created before its event loop."""

    def __init__(self, runtime: AsyncioRuntime, address: str, create: Callable[[], grpc.aio.Channel]) -> None:
        self._runtime = runtime
        self._address = address
        self._create = create
        self._channel: grpc.aio.Channel | None = None
        # Older versions of the library leave streams open when their channel is closed.
        self._streams: weakref.WeakSet[_Reader[Any]] = weakref.WeakSet()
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
        stub = self._open().unary_unary(method.path, method.serialize, method.parse)
        rpc = stub(request, timeout=timeout, metadata=metadata, compression=grpc.Compression.Gzip if gzip else None)
        response: Response = await _complete(self._address, rpc)
        if on_trailers:
            trailers: Any = await _complete(self._address, rpc.trailing_metadata())
            on_trailers(trailers or ())
        return response

    def stream[Request: Serializable, Response: Message](
        self, method: Method[Request, Response], request: Request, metadata: Metadata
    ) -> _Reader[Response]:
        stub = self._open().unary_stream(method.path, method.serialize, method.parse)
        reader = _Reader(self._address, stub(request, metadata=metadata))
        self._streams.add(reader)
        return reader

    def _open(self) -> grpc.aio.Channel:
        if self._closed:
            raise AttemptError.closed(self._address)
        self._channel = self._channel or self._create()
        return self._channel

    def close(self) -> None:
        self._closed = True
        for reader in list(self._streams):
            reader.cancel()
        channel, self._channel = self._channel, None
        if channel:
            self._runtime.start(channel.close(None))


class _Signal:
    def __init__(self) -> None:
        self._event = asyncio.Event()

    def set(self) -> None:
        self._event.set()

    def is_set(self) -> bool:
        return self._event.is_set()

    async def wait(self, timeout: float) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self._event.wait()
        return self._event.is_set()


class _Shield[T]:
    """Runs the function in a task, which keeps its result until a caller has taken it."""

    def __init__(self, runtime: AsyncioRuntime, function: Callable[[], Awaitable[T]]) -> None:
        self._runtime = runtime
        self._function = function
        self._task: asyncio.Task[T] | None = None
        self._awaited = False

    async def run(self) -> T:
        if self._awaited:
            raise RuntimeError("another task is already reading this stream")
        task = self._task = self._task or self._runtime.start(self._call())
        self._awaited = True
        try:
            if not task.done():
                await asyncio.wait([task])
        finally:
            self._awaited = False
        self._task = None
        if task.cancelled():
            raise ClosedError("the stream is closed")
        return task.result()

    async def _call(self) -> T:
        return await self._function()

    def abandon(self) -> None:
        if self._task:
            self._task.cancel()


class AsyncioRuntime(Runtime):
    def __init__(self) -> None:
        super().__init__()
        self._loop: asyncio.AbstractEventLoop | None = None
        # The event loop holds only weak references to tasks. The value says whether `join` cancels the task.
        self._tasks: dict[asyncio.Task[Any], bool] = {}

    def channel(self, address: str, credentials: grpc.ChannelCredentials | None, options: ChannelOptions) -> _Channel:
        def create() -> grpc.aio.Channel:
            if credentials is None:
                return grpc.aio.insecure_channel(target(address), options)
            return grpc.aio.secure_channel(target(address), credentials, options)

        return _Channel(self, address, create)

    async def open_multiplex(self, endpoint: Endpoint, timeout: float) -> TransportStream:
        return await TransportStream.open(endpoint, timeout)

    def blocks_in_main_thread(self) -> bool:
        return False

    def signal(self) -> _Signal:
        return _Signal()

    def shield[T](self, function: Callable[[], Awaitable[T]]) -> _Shield[T]:
        return _Shield(self, function)

    def spawn(self, name: str, function: Callable[[], Awaitable[None]]) -> None:
        # Like a thread, the task does not inherit the context variables, such as the trace, of the call that starts it.
        task = contextvars.Context().run(self.start, supervise(name, function))
        task.set_name(f"nodenomad-{name}")
        self._tasks[task] = True

    def finalize(self, owner: object, close: Callable[[], None]) -> None:
        def schedule() -> None:
            # The garbage collector can run in any thread, and after the loop has closed.
            with contextlib.suppress(RuntimeError):
                if self._loop:
                    self._loop.call_soon_threadsafe(close)

        weakref.finalize(owner, schedule).atexit = False

    def check_caller(self) -> None:
        loop = asyncio.get_running_loop()
        self._loop = self._loop or loop
        if loop is not self._loop:
            raise ClosedError("the client belongs to another event loop", hint="create a client in each event loop")

    def start[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Starts a task that ends by itself once the client is closed."""
        task = asyncio.create_task(coroutine)
        self._tasks[task] = False
        task.add_done_callback(self._remove)
        return task

    def _remove(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        # An abandoned stream leaves its error unread, which asyncio would log.
        if not task.cancelled():
            task.exception()

    async def join(self) -> None:
        """Ends all tasks of a closed client."""
        loop = asyncio.get_running_loop()
        tasks = [task for task in self._tasks if task.get_loop() is loop and task is not asyncio.current_task()]
        for task in tasks:
            if self._tasks[task]:
                task.cancel()
        if tasks:
            await asyncio.wait(tasks)
