"""The client's side of a `Multiplex` stream in a chunked HTTP/1.1 request, without I/O.

A message on a stream of the gRPC library costs as much CPU time as a unary call, and a plain socket costs a fraction of
that. So each runtime subclasses `MultiplexStream` with a socket of its own.

A result names its call by position. A call keeps its position after its caller has given up, so a late result never
reaches another caller.
"""

import ssl
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

import grpc
from google.protobuf.message import DecodeError

from ._errors import AttemptError
from ._proto import kv_pb2

MAX_MESSAGE_BYTES = 80 << 20
# The node stops reading at twice as many.
UNANSWERED_MAX = 512
# More than a TLS record, so that a read leaves no decrypted bytes behind that `poll` would miss.
READ_BYTES = 64 << 10
_HEAD_MAX_BYTES = 64 << 10
_PREFIX_BYTES = 5
_CALLS_TAG = kv_pb2.MultiplexRequest.CALLS_FIELD_NUMBER << 3 | 2
_TIMEOUT_TAG = kv_pb2.SingleCall.TIMEOUT_MS_FIELD_NUMBER << 3

# `None` means that the call was not executed, and never will be.
type Outcome = kv_pb2.SingleResult | AttemptError | None


@dataclass(frozen=True)
class Endpoint:
    """Where and how to open a stream."""

    address: str
    tls: ssl.SSLContext | None
    headers: tuple[tuple[str, str], ...] = field(repr=False)
    on_hint: Callable[[kv_pb2.LeaderHint], None] | None

    @property
    def host(self) -> str:
        return self.address.rpartition(":")[0].removeprefix("[").removesuffix("]")

    @property
    def port(self) -> int:
        return int(self.address.rpartition(":")[2])

    def request_head(self) -> bytes:
        headers = (
            ("host", self.address),
            ("content-type", "application/grpc"),
            ("transfer-encoding", "chunked"),
            # The node's maximum, so that only each call's own limit applies.
            ("nomad-timeout-ms", "60000"),
            *self.headers,
        )
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers)
        return f"POST /nomad.v1.Kv/Multiplex HTTP/1.1\r\n{lines}\r\n".encode()


def encode_call(number: int, request: bytes, timeout_ms: int) -> bytes:
    """Returns a `MultiplexRequest` with one call, without copying and encoding its request again.

    `number` is the request's field in `SingleCall`.
    """
    call = b"%c%b%b%c%b" % (number << 3 | 2, _varint(len(request)), request, _TIMEOUT_TAG, _varint(timeout_ms))
    return b"%c%b%b" % (_CALLS_TAG, _varint(len(call)), call)


def _varint(number: int) -> bytes:
    return b"%c" % number if number < 0x80 else b"%c%b" % (number & 0x7F | 0x80, _varint(number >> 7))


def frame(request: bytes) -> bytes:
    """Returns the chunk for an encoded `MultiplexRequest`. The concatenation of such requests is also one."""
    return b"%x\r\n\0%b%b\r\n" % (_PREFIX_BYTES + len(request), len(request).to_bytes(4), request)


class ResponseDecoder:
    """Raises `ValueError` or `DecodeError` if the response is a refusal, is malformed, or has ended."""

    def __init__(self) -> None:
        self.has_head = False
        self._chunks = bytearray()
        self._messages = bytearray()

    def feed(self, data: bytes | memoryview) -> Iterator[kv_pb2.MultiplexResponse]:
        chunks, messages = self._chunks, self._messages
        chunks += data
        if not self.has_head and (end := self._find(b"\r\n\r\n")) >= 0:
            _check_head(chunks[:end].decode("latin-1"))
            del chunks[: end + 4]
            self.has_head = True
        while chunks and self.has_head and (line := self._find(b"\r\n")) >= 0:
            size = int(chunks[:line].partition(b";")[0], 16)
            if not 0 < size <= _PREFIX_BYTES + MAX_MESSAGE_BYTES:
                raise ValueError("a chunk has an invalid size" if size else "the stream ended")
            if len(chunks) < (end := line + 2 + size) + 2:
                return
            messages += chunks[line + 2 : end]
            del chunks[: end + 2]
            while len(messages) >= _PREFIX_BYTES:
                # A compression flag makes this number too large as well.
                if (size := int.from_bytes(messages[:_PREFIX_BYTES])) > MAX_MESSAGE_BYTES:
                    raise ValueError("a message is compressed or too large")
                if len(messages) < (end := _PREFIX_BYTES + size):
                    break
                yield kv_pb2.MultiplexResponse.FromString(bytes(messages[_PREFIX_BYTES:end]))
                del messages[:end]

    def _find(self, separator: bytes) -> int:
        position = self._chunks.find(separator, 0, _HEAD_MAX_BYTES)
        if position < 0 and len(self._chunks) >= _HEAD_MAX_BYTES:
            raise ValueError("the response has an overlong line")
        return position


def _check_head(head: str) -> None:
    status, *lines = head.split("\r\n")
    headers = {name: value.strip() for name, _, value in (line.lower().partition(":") for line in lines)}
    # A node reports an error with the status 200 too.
    if code := headers.get("grpc-status"):
        raise ValueError(f"the response has the gRPC status {code}")
    is_grpc = headers.get("content-type", "").startswith("application/grpc")
    if status.split()[1:2] != ["200"] or not is_grpc or headers.get("transfer-encoding") != "chunked":
        raise ValueError(f"the response is not a gRPC stream: {status[:80]!r}")


class MultiplexStream[Waiter](ABC):
    """Pairs the calls of one stream with their results. A `Waiter` receives the outcome of one call."""

    def __init__(self, endpoint: Endpoint) -> None:
        # A retired stream takes no further call, and closes when its last caller has left.
        self.retired = False
        self.heard_at = time.monotonic()
        self._endpoint = endpoint
        self._decoder = ResponseDecoder()
        self._next_index = 0
        self._has_responded = False
        self._unanswered: dict[int, Waiter] = {}
        self._callers: set[object] = set()
        # Why the stream has ended.
        self._failure: tuple[grpc.StatusCode, str] | None = None

    @abstractmethod
    async def call(self, request: bytes, timeout: float) -> Outcome:
        """Sends an encoded `MultiplexRequest` with one call, unless the stream is retired or congested."""

    @abstractmethod
    def _deliver(self, waiter: Waiter, outcome: Outcome) -> None: ...

    @abstractmethod
    def _disconnect(self) -> None:
        """Closes the connection without blocking, which leads to `_end`."""

    @property
    def never_worked(self) -> bool:
        """Whether calls got no response at all, as behind a proxy that passes only the heads."""
        return self._next_index > 0 and not self._has_responded

    def retire(self) -> None:
        self.retired = True
        if not self._callers:
            self.close()

    def close(self) -> None:
        """Ends all calls in progress."""
        self._fail(grpc.StatusCode.CANCELLED, "the connection is closed")

    def _fail(self, status: grpc.StatusCode, text: str) -> None:
        self.retired = True
        if not self._failure:
            self._failure = status, text
            self._disconnect()

    def _register(self, waiter: Waiter) -> None:
        self._unanswered[self._next_index] = waiter
        self._next_index += 1

    def _time_out(self) -> AttemptError:
        # A node reports its own timeout earlier, so this connection may be broken although gRPC's works.
        self.retired = True
        return AttemptError(self._endpoint.address, grpc.StatusCode.DEADLINE_EXCEEDED, "no response in time")

    def _receive(self, data: bytes | memoryview) -> None:
        self.heard_at = time.monotonic()
        try:
            for response in self._decoder.feed(data):
                self._has_responded = True
                # Slices, because an iteration over a repeated field ends with a costly `IndexError`.
                if on_hint := self._endpoint.on_hint:
                    for hint in response.leaders[:]:
                        on_hint(hint)
                for result in response.results[:]:
                    if (waiter := self._unanswered.get(index := result.index)) is not None:
                        self._deliver(waiter, result)
                        del self._unanswered[index]
                if response.last:
                    while self._unanswered:
                        self._deliver(self._unanswered.popitem()[1], None)
                    self._end("the stream ended")
        except (ValueError, DecodeError) as error:
            self._end(str(error))

    def _end(self, cause: str) -> None:
        """Fails the calls that have no result. The node may have executed them."""
        self._fail(grpc.StatusCode.UNAVAILABLE, cause)
        assert self._failure
        while self._unanswered:
            self._deliver(self._unanswered.popitem()[1], AttemptError(self._endpoint.address, *self._failure))

    def _check_open(self) -> None:
        if self._failure:
            raise ConnectionError(self._failure[1])
