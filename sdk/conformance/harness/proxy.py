"""TCP proxies that inject faults into plaintext gRPC connections, and into `Multiplex` streams over HTTP/1.1.

A proxy follows the HTTP framing, so it can tell a call's response from other traffic. It selects calls by the bytes of
their request message, which needs no header decompression. A `Multiplex` stream is the only one whose response headers
come before its first request. The proxy decodes its messages far enough to pair each call with its result.

One event loop in a background thread runs all proxies.
"""

import asyncio
import contextlib
import gzip
import socket
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_HEADER_BYTES = 9
_DATA, _HEADERS = 0, 1
_END_STREAM = 1
_MESSAGE_PREFIX_BYTES = 5
# The field numbers of `MultiplexRequest.calls`, `MultiplexResponse.results` and `.last`, and `SingleResult.index`.
_CALLS, _RESULTS, _LAST, _INDEX = 1, 1, 3, 1


@dataclass
class Loss:
    """The `lose` step that is in effect."""

    what: str
    match: bytes
    count: int
    after_bytes: int
    hits: int = 0
    multiplexed_hits: int = 0

    def selects(self, request: bytes) -> bool:
        selected = self.count > 0 and self.match in request
        self.count -= selected
        return selected

    def record_hit(self, *, multiplexed: bool) -> None:
        self.hits += 1
        self.multiplexed_hits += multiplexed


class _Frame(NamedTuple):
    """An HTTP/2 frame, or the part of an HTTP/1.1 message that corresponds to one."""

    raw: bytes
    kind: int | None = None
    data: bytes = b""
    stream: int = 0
    ends: bool = False


async def _http2_frames(source: asyncio.StreamReader, start: bytes) -> AsyncIterator[_Frame]:
    yield _Frame(start)
    while True:
        header = await source.readexactly(_HEADER_BYTES)
        payload = await source.readexactly(int.from_bytes(header[:3]))
        yield _Frame(header + payload, header[3], payload, int.from_bytes(header[5:]), bool(header[4] & _END_STREAM))


async def _http1_frames(source: asyncio.StreamReader, start: bytes) -> AsyncIterator[_Frame]:
    head = start + await source.readuntil(b"\r\n\r\n")
    yield _Frame(head, _HEADERS)
    if b"transfer-encoding: chunked" in head.lower():
        while size := int(line := await source.readuntil(b"\r\n"), 16):
            chunk = await source.readexactly(size + 2)
            yield _Frame(line + chunk, _DATA, chunk[:size])
        yield _Frame(line)
    while rest := await source.read(1 << 16):
        yield _Frame(rest)


def _fields(message: bytes, number: int) -> Iterator[Any]:
    """Yields the values of one field of a Protobuf message that has only varints and length-delimited fields."""
    position = 0

    def varint() -> int:
        nonlocal position
        start = position
        while message[position] & 0x80:
            position += 1
        position += 1
        return sum((byte & 0x7F) << 7 * digit for digit, byte in enumerate(message[start:position]))

    while position < len(message):
        tag, value = varint(), varint()
        start = position
        position += value if tag & 7 else 0
        if tag >> 3 == number:
            yield message[start:position] if tag & 7 else value


def _take_messages(buffer: bytearray) -> Iterator[bytes]:
    """Removes the complete gRPC messages from a buffer."""
    while len(buffer) >= (end := _MESSAGE_PREFIX_BYTES + int.from_bytes(buffer[1:_MESSAGE_PREFIX_BYTES])):
        compressed, message = buffer[0], bytes(buffer[_MESSAGE_PREFIX_BYTES:end])
        del buffer[:end]
        yield gzip.decompress(message) if compressed else message


class _SingleCall:
    """A stream with one request."""

    def __init__(self, proxy: _Proxy) -> None:
        self._proxy = proxy
        # The loss that will hit the response, and the number of bytes that may still pass.
        self._loss: Loss | None = None
        self._allowance = 0

    def request_passes(self, data: bytes) -> bool:
        if not self._loss and (loss := self._proxy.loss) and loss.selects(data):
            if loss.what == "request":
                loss.record_hit(multiplexed=False)
                return False
            self._loss, self._allowance = loss, loss.after_bytes
        return True

    def response_passes(self, frame: _Frame) -> bool:
        if not self._loss:
            return True
        if frame.kind == _DATA:
            self._allowance -= len(frame.data)
        if self._allowance < 0 or (frame.kind == _HEADERS and frame.ends and self._loss.what == "response"):
            self._loss.record_hit(multiplexed=False)
            return False
        return True


class _MultiplexedCalls:
    """A `Multiplex` stream. Dropping the frame that completes a message loses that message."""

    def __init__(self, proxy: _Proxy) -> None:
        self._proxy = proxy
        self._requests = bytearray()
        self._responses = bytearray()
        self._next_index = 0
        # The calls whose result will be lost, by index.
        self._doomed: dict[int, Loss] = {}

    def request_passes(self, data: bytes) -> bool:
        self._requests += data
        for request in _take_messages(self._requests):
            for call in _fields(request, _CALLS):
                if (loss := self._proxy.loss) and loss.selects(call):
                    if loss.what == "request":
                        loss.record_hit(multiplexed=True)
                        return False
                    self._doomed[self._next_index] = loss
                self._next_index += 1
                self._proxy.multiplexed_calls += 1
        return True

    def response_passes(self, frame: _Frame) -> bool:
        if frame.kind == _DATA:
            self._responses += frame.data
        for response in _take_messages(self._responses):
            for result in _fields(response, _RESULTS):
                if loss := self._doomed.get(next(_fields(result, _INDEX), 0)):
                    loss.record_hit(multiplexed=True)
                    return False
            if any(_fields(response, _LAST)):
                # The node has not executed these calls, so the loss applies when the client sends them again.
                while self._doomed:
                    self._doomed.popitem()[1].count += 1
        return True


class _Connection:
    def __init__(self, proxy: _Proxy, client: asyncio.StreamWriter) -> None:
        self._proxy = proxy
        self._writers = [client]
        self._streams: dict[int, _SingleCall | _MultiplexedCalls] = {}

    async def run(self, from_client: asyncio.StreamReader) -> None:
        with contextlib.suppress(OSError, asyncio.IncompleteReadError), contextlib.closing(self):
            start = await from_client.readexactly(len(_PREFACE))
            frames = _http2_frames if start == _PREFACE else _http1_frames
            host, _, port = self._proxy.target().rpartition(":")
            from_node, node = await asyncio.open_connection(host, int(port))
            self._writers.append(node)
            await asyncio.gather(
                self._forward(frames(from_client, start), node, self._request_passes),
                self._forward(frames(from_node, b""), self._writers[0], self._response_passes),
            )

    def close(self) -> None:
        for writer in self._writers:
            writer.close()

    async def _forward(
        self, frames: AsyncIterator[_Frame], sink: asyncio.StreamWriter, passes: Callable[[_Frame], bool]
    ) -> None:
        with contextlib.suppress(OSError, asyncio.IncompleteReadError), contextlib.closing(self):
            async for frame in frames:
                await self._proxy.flowing.wait()
                if sink.is_closing() or not passes(frame):
                    return
                sink.write(frame.raw)
                await sink.drain()

    def _request_passes(self, frame: _Frame) -> bool:
        if frame.kind != _DATA:
            return True
        if frame.stream not in self._streams:
            self._streams[frame.stream] = _SingleCall(self._proxy)
        return self._streams[frame.stream].request_passes(frame.data)

    def _response_passes(self, frame: _Frame) -> bool:
        if frame.stream in self._streams:
            return self._streams[frame.stream].response_passes(frame)
        if frame.kind == _HEADERS and not frame.ends:
            self._streams[frame.stream] = _MultiplexedCalls(self._proxy)
        return True


class _Proxy:
    def __init__(self, target: Callable[[], str]) -> None:
        self.target = target
        self.loss: Loss | None = None
        self.multiplexed_calls = 0
        self.flowing = asyncio.Event()
        # This socket never listens. It keeps the port reserved while the proxy refuses connections.
        self.reservation = socket.socket()
        self.reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        self.reservation.bind(("127.0.0.1", 0))
        self.port: int = self.reservation.getsockname()[1]
        self._server: asyncio.Server | None = None
        self._connections: set[_Connection] = set()

    async def set_mode(self, mode: str) -> None:
        if mode == "hang":
            self.flowing.clear()
        else:
            self.flowing.set()
        if mode == "refuse" and self._server:
            self._server.close()
            self._server = None
            self.cut()
        elif mode != "refuse" and not self._server:
            self._server = await asyncio.start_server(self._serve, "127.0.0.1", self.port, reuse_port=True)

    def cut(self) -> None:
        for connection in self._connections:
            connection.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._server is None:
            writer.close()
            return
        connection = _Connection(self, writer)
        self._connections.add(connection)
        await connection.run(reader)
        self._connections.remove(connection)


class Proxies:
    """One proxy for each target. They run until the process exits."""

    def __init__(self, targets: Mapping[str, Callable[[], str]]) -> None:
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        self._proxies = {name: _Proxy(target) for name, target in targets.items()}
        self._loss: Loss | None = None
        self.addresses = {name: f"127.0.0.1:{proxy.port}" for name, proxy in self._proxies.items()}
        self.heal()

    @property
    def multiplexed_calls(self) -> int:
        """The number of calls that have passed on `Multiplex` streams."""
        return sum(proxy.multiplexed_calls for proxy in self._proxies.values())

    def set_mode(self, names: Sequence[str], mode: str) -> None:
        for name in names:
            self._run(self._proxies[name].set_mode(mode))

    def lose(self, loss: Loss | None) -> None:
        self._loss = loss
        for proxy in self._proxies.values():
            proxy.loss = loss

    def heal(self) -> tuple[int, int]:
        """Ends all faults. Returns how many calls the last loss has hit, and how many of them were multiplexed."""
        hits = (self._loss.hits, self._loss.multiplexed_hits) if self._loss else (0, 0)
        self.lose(None)
        self.set_mode(list(self._proxies), "pass")
        return hits

    def cut(self) -> None:
        async def cut_all() -> None:
            for proxy in self._proxies.values():
                proxy.cut()

        self._run(cut_all())

    def _run[T](self, action: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(action, self._loop).result()
