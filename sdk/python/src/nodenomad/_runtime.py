"""The interface between the client's logic and its I/O, which lets threads and asyncio share that logic.

All logic is written once, as coroutines that wait only through a `Runtime`. The runtime in `aio/_runtime.py` suspends
them. The runtime in `_threads.py` blocks instead, so a coroutine runs to its end in one step, without an event loop.

Shared code follows three rules:

- It awaits only the runtime and other shared code.
- It guards shared state with a `threading.Lock`, which it never holds across an `await`.
- It expects a cancellation at every `await`, and cleans up without awaiting.

To add a call, declare its `Method`, write a coroutine that passes it to the `Retrier` (see `_kv.py`), and wrap that
coroutine in both clients. For a server stream, write a `Cursor` over a `Stream` (see `_range.py`). For background work,
use `Runtime.spawn` (see `Pool._drain`).
"""

import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Protocol

import grpc
from google.protobuf.message import Message

from ._errors import ClosedError
from ._multiplex_protocol import Endpoint, MultiplexStream


class Serializable(Protocol):
    def SerializeToString(self) -> bytes: ...  # noqa: N802


type Metadata = tuple[tuple[str, str], ...]
type Trailers = Iterable[tuple[str, str | bytes]]
type ChannelOptions = Sequence[tuple[str, int]]

log = logging.getLogger("nodenomad")


class Method[Request: Serializable, Response: Message]:
    """An RPC of any service, such as `/nomad.v1.Kv/Get`. Hooks report the last part of its path."""

    def __init__(self, path: str, request: type[Request], response: type[Response]) -> None:
        self.path = path
        self.name = path.rpartition("/")[2]
        self.serialize: Callable[[Request], bytes] = request.SerializeToString
        self.parse: Callable[[bytes], Response] = response.FromString


class Reader[T](Protocol):
    """One server-streaming RPC. It reads only on demand, so HTTP/2 flow control holds back a fast node."""

    async def read(self, timeout: float) -> T | None:
        """Returns the next response, or `None` at the end. After an `AttemptError`, the caller must `cancel`."""

    def cancel(self) -> None:
        """Ends the RPC and any pending `read`."""


class Channel(Protocol):
    """A connection to one address. Every failure of an RPC is an `AttemptError`, also after `close`."""

    async def call[Request: Serializable, Response: Message](
        self,
        method: Method[Request, Response],
        request: Request,
        timeout: float,
        metadata: Metadata,
        gzip: bool = False,
        on_trailers: Callable[[Trailers], None] | None = None,
    ) -> Response: ...

    def stream[Request: Serializable, Response: Message](
        self, method: Method[Request, Response], request: Request, metadata: Metadata
    ) -> Reader[Response]: ...

    def close(self) -> None:
        """Ends all RPCs in progress."""


class Signal(Protocol):
    """A flag that is set once."""

    def set(self) -> None: ...

    def is_set(self) -> bool: ...

    async def wait(self, timeout: float) -> bool:
        """Returns whether the flag was set in time."""


class Shield[T](Protocol):
    """Lets a function outlive the cancellation of its caller."""

    def run(self) -> Awaitable[T]:
        """Calls the function. If the previous caller was cancelled, returns the result of that call instead."""

    def abandon(self) -> None:
        """Discards a call in progress. Its caller, if any, may get `ClosedError`."""


class Runtime(ABC):
    """The I/O and the concurrency of one client."""

    def __init__(self) -> None:
        # Waiting for this signal is a sleep that ends when the client is closed.
        self.closed = self.signal()

    @abstractmethod
    def channel(self, address: str, credentials: grpc.ChannelCredentials | None, options: ChannelOptions) -> Channel:
        """Creates a channel, which connects at its first RPC."""

    @abstractmethod
    async def open_multiplex(self, endpoint: Endpoint, timeout: float) -> MultiplexStream[Any]:
        """Returns a stream whose response head has arrived, or raises `OSError`."""

    @abstractmethod
    def blocks_in_main_thread(self) -> bool:
        """Whether a wait of the caller blocks the thread that runs signal handlers."""

    @abstractmethod
    def signal(self) -> Signal: ...

    @abstractmethod
    def shield[T](self, function: Callable[[], Awaitable[T]]) -> Shield[T]: ...

    @abstractmethod
    def spawn(self, name: str, function: Callable[[], Awaitable[None]]) -> None:
        """Runs a function in the background, in a thread or a task.

        `ClosedError`, which every call raises once the client is closed, ends it silently. Other errors are logged.
        """

    @abstractmethod
    def finalize(self, owner: object, close: Callable[[], None]) -> None:
        """Calls `close` when the application has dropped `owner`."""

    @abstractmethod
    def check_caller(self) -> None:
        """Raises `ClosedError` if the caller cannot use this runtime."""


async def supervise(name: str, function: Callable[[], Awaitable[None]]) -> None:
    try:
        await function()
    except ClosedError:
        pass
    except Exception:
        log.exception("the background task %s failed", name)


def target(address: str) -> str:
    # With an explicit scheme, gRPC cannot mistake a host name such as `unix` for one.
    return f"dns:///{address}"
