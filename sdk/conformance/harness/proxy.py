"""TCP proxies that inject faults into plaintext gRPC connections.

A proxy follows the HTTP/2 framing, so it can tell a call's response from other traffic. It selects calls by the bytes
of their request message, which needs no header decompression. One event loop in a background thread runs all proxies.
"""

import asyncio
import contextlib
import socket
import threading
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

_PREFACE_BYTES = 24
_HEADER_BYTES = 9
_DATA, _HEADERS = 0, 1
_END_STREAM = 1


@dataclass
class Loss:
    """The `lose` step that is in effect."""

    what: str
    match: bytes
    count: int
    after_bytes: int
    hits: int = 0


class _Connection:
    def __init__(self, proxy: _Proxy, client: asyncio.StreamWriter) -> None:
        self._proxy = proxy
        self._writers = [client]
        # The calls whose response will be lost, with the number of bytes that may still pass.
        self._doomed: dict[int, tuple[Loss, int]] = {}

    async def run(self, from_client: asyncio.StreamReader) -> None:
        with contextlib.suppress(OSError, asyncio.IncompleteReadError), contextlib.closing(self):
            preface = await from_client.readexactly(_PREFACE_BYTES)
            host, _, port = self._proxy.target().rpartition(":")
            from_node, node = await asyncio.open_connection(host, int(port))
            self._writers.append(node)
            node.write(preface)
            await asyncio.gather(
                self._forward(from_client, node, self._request_passes),
                self._forward(from_node, self._writers[0], self._response_passes),
            )

    def close(self) -> None:
        for writer in self._writers:
            writer.close()

    async def _forward(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, passes: Callable[[int, bytes, bytes], bool]
    ) -> None:
        with contextlib.suppress(OSError, asyncio.IncompleteReadError), contextlib.closing(self):
            while True:
                header = await source.readexactly(_HEADER_BYTES)
                payload = await source.readexactly(int.from_bytes(header[:3]))
                await self._proxy.flowing.wait()
                if sink.is_closing() or not passes(int.from_bytes(header[5:]), header, payload):
                    return
                sink.write(header + payload)
                await sink.drain()

    def _request_passes(self, stream: int, header: bytes, payload: bytes) -> bool:
        loss = self._proxy.loss
        if loss and loss.count > 0 and header[3] == _DATA and stream not in self._doomed and loss.match in payload:
            loss.count -= 1
            if loss.what == "request":
                loss.hits += 1
                return False
            self._doomed[stream] = (loss, loss.after_bytes)
        return True

    def _response_passes(self, stream: int, header: bytes, payload: bytes) -> bool:
        if stream not in self._doomed:
            return True
        loss, allowance = self._doomed[stream]
        if header[3] == _DATA:
            allowance -= len(payload)
            self._doomed[stream] = (loss, allowance)
        ends = header[3] == _HEADERS and header[4] & _END_STREAM
        if allowance < 0 or (ends and loss.what == "response"):
            loss.hits += 1
            return False
        return True


class _Proxy:
    def __init__(self, target: Callable[[], str]) -> None:
        self.target = target
        self.loss: Loss | None = None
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

    def set_mode(self, names: Sequence[str], mode: str) -> None:
        for name in names:
            self._run(self._proxies[name].set_mode(mode))

    def lose(self, loss: Loss | None) -> None:
        self._loss = loss
        for proxy in self._proxies.values():
            proxy.loss = loss

    def heal(self) -> int:
        """Ends all faults, and returns the number of calls that the last loss has hit."""
        hits = self._loss.hits if self._loss else 0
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
