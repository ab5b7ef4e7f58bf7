"""A listener that serves `Multiplex` streams over HTTP/1.1, and relays all other connections to a scripted node."""

import asyncio
import contextlib
import queue
import socket
import ssl
import threading
from dataclasses import dataclass

from conftest import Node

from nodenomad._multiplex import FEATURE
from nodenomad._multiplex_protocol import frame
from nodenomad._proto import kv_pb2

HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: application/grpc\r\nTransfer-Encoding: chunked\r\n\r\n"
# The timestamp of each result on a stream.
STREAMED = 2


class Stream:
    """Any thread can use its methods."""

    def __init__(self, head: str, writer: asyncio.StreamWriter) -> None:
        self.head = head
        self.requests: list[kv_pb2.MultiplexRequest] = []
        self.closed = threading.Event()
        self._writer = writer
        self._loop = asyncio.get_running_loop()

    def write(self, data: bytes) -> None:
        self._loop.call_soon_threadsafe(self._writer.write, data)

    def respond(self, *results: kv_pb2.SingleResult, last: bool = False) -> None:
        self.write(frame(kv_pb2.MultiplexResponse(results=results, last=last).SerializeToString()))

    def cut(self) -> None:
        self._loop.call_soon_threadsafe(self._writer.close)

    def set_reading(self, is_reading: bool) -> None:
        transport = self._writer.transport
        assert isinstance(transport, asyncio.Transport)
        self._loop.call_soon_threadsafe(transport.resume_reading if is_reading else transport.pause_reading)


@dataclass
class Call:
    stream: Stream
    position: int
    message: kv_pb2.SingleCall

    @property
    def result(self) -> kv_pb2.SingleResult:
        """A read returns its key as the value."""
        result = kv_pb2.SingleResult(index=self.position)
        if self.message.HasField("get"):
            result.get.row.value, result.get.row.ts = self.message.get.key, STREAMED
            return result
        kind = self.message.WhichOneof("request")
        assert kind
        setattr(getattr(result, kind), "at" if kind == "snapshot" else "ts", STREAMED)
        return result

    def answer(self) -> None:
        self.stream.respond(self.result)


class Front:
    """Answers each call at once, unless its key starts with `held`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, node: Node, tls: ssl.SSLContext | None) -> None:
        self.node = node
        node.listing = kv_pb2.GatewaysResponse(cluster_id="c", seen=100, features=[FEATURE])
        node.will(kv_pb2.PutResponse(done=True, ts=1))
        self.head = HEAD
        self.streams: list[Stream] = []
        self.held: queue.SimpleQueue[Call] = queue.SimpleQueue()
        self._loop = loop
        listener = socket.create_server(("127.0.0.1", 0))
        # Lets a test fill the connection with few calls.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        self.address = f"127.0.0.1:{listener.getsockname()[1]}"
        start = asyncio.start_server(self._serve, sock=listener, ssl=tls)
        self._server = asyncio.run_coroutine_threadsafe(start, loop).result()

    def next_held(self) -> Call:
        return self.held.get(timeout=30)

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._server.close)
        self._loop.call_soon_threadsafe(self._server.abort_clients)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, EOFError), contextlib.closing(writer):
            head = await reader.readuntil(b"\r\n\r\n")
            if head.startswith(b"POST"):
                await self._serve_stream(Stream(head.decode(), writer), reader)
                return
            from_node, to_node = await asyncio.open_connection(*self.node.address.split(":"))
            to_node.write(head)
            await asyncio.gather(_relay(reader, to_node), _relay(from_node, writer))

    async def _serve_stream(self, stream: Stream, reader: asyncio.StreamReader) -> None:
        self.streams.append(stream)
        stream.write(self.head)
        position = 0
        try:
            while True:
                chunk = await reader.readexactly(int(await reader.readuntil(b"\r\n"), 16) + 2)
                assert int.from_bytes(chunk[:5]) == len(chunk) - 7
                stream.requests.append(kv_pb2.MultiplexRequest.FromString(chunk[5:-2]))
                for message in stream.requests[-1].calls:
                    call = Call(stream, position, message)
                    position += 1
                    if (message.get.key or message.put.key).startswith(b"held"):
                        self.held.put(call)
                    else:
                        call.answer()
        finally:
            stream.closed.set()


async def _relay(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError), contextlib.closing(sink):
        while data := await source.read(1 << 16):
            sink.write(data)
