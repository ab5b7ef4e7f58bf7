"""Multiplexing: the small calls to one gateway share a lasting `Multiplex` stream, which saves most of their CPU time.

A stream carries only first attempts, so each call keeps its own retry loop, write ID, deadline and hooks. First
attempts all have their gateway's token. No call waits for a stream: one opens in the background once a gateway gets
enough calls to repay it, and calls are unary until then. test_multiplex.py guards these rules.
"""

import functools
import math
import os
import ssl
import time
import weakref
from typing import Any

import grpc
from google.protobuf.message import Message

from ._context import Context
from ._errors import AttemptError
from ._leaders import WANTS_HINTS, Leaders
from ._methods import DELETE, GET, INCR, PUT, SNAPSHOT, TXN
from ._multiplex_protocol import Endpoint, MultiplexStream, encode_call
from ._proto import kv_pb2
from ._runtime import Metadata, Method, Runtime, Serializable, log

FEATURE = "multiplex_stream"
CALL_MAX_BYTES = 7 << 10
# A stream with its TLS handshake costs about as much as it saves in this many calls.
OPEN_AFTER_CALLS = 8
OPEN_TIMEOUT = 2.0
# How long calls stay unary after a stream could not be opened or has not worked.
REFUSAL_PAUSE = 60.0
# Half the time after which a node ends an idle stream.
IDLE_LIMIT = 5.0

# The name of each method's field in `SingleResult` and `SingleCall`, and its number in `SingleCall`.
_FIELDS: dict[object, tuple[str, int]] = {
    method: (method.name.lower(), kv_pb2.SingleCall.DESCRIPTOR.fields_by_name[method.name.lower()].number)
    for method in (GET, PUT, DELETE, INCR, TXN, SNAPSHOT)
}
_STATUSES = {status.value[0]: status for status in grpc.StatusCode}


class Multiplexer:
    """The streams to one gateway. Thread-safe without a lock: a race at worst opens a stream too early or too late."""

    def __init__(
        self, runtime: Runtime, address: str, context: Context, metadata: Metadata, leaders: Leaders | None
    ) -> None:
        # Whether the gateway's latest probe has listed `FEATURE`.
        self.is_supported = False
        self._runtime = runtime
        self._address = address
        self._context = context
        self._metadata = metadata + WANTS_HINTS if leaders else metadata
        self._on_hint = leaders.learn if leaders else None
        # The main thread has its own stream, because a signal handler could stop it while it reads for other threads.
        self._current: dict[bool, MultiplexStream[Any]] = {}
        self._streams: weakref.WeakSet[MultiplexStream[Any]] = weakref.WeakSet()
        self._unary_calls = 0
        self._unary_call_at = -math.inf
        self._paused_until = -math.inf
        self._closed = False

    async def call[Request: Serializable, Response: Message](
        self, method: Method[Request, Response], request: Request, timeout: float
    ) -> Response | None:
        """Makes a first attempt. `None` means that nothing was executed, and that the call must be unary."""
        field = _FIELDS.get(method)
        if not field or len(encoded := request.SerializeToString()) > CALL_MAX_BYTES or not (stream := self._stream()):
            return None
        # This leaves the node time to report why a call has not finished, as it does with a gRPC deadline.
        timeout_ms = max(1, int(1000 * (timeout - min(0.1, timeout / 10))))
        name, number = field
        outcome = await stream.call(encode_call(number, encoded, timeout_ms), timeout)
        if outcome is None:
            return None
        if isinstance(outcome, AttemptError):
            raise outcome
        kind: str | None = outcome.WhichOneof("result")
        if kind == name:
            response: Response = getattr(outcome, name)
            return response
        if kind != "error":
            raise AttemptError(self._address, grpc.StatusCode.UNAVAILABLE, "the result is of another kind of call")
        status = _STATUSES.get(outcome.status, grpc.StatusCode.UNKNOWN)
        raise AttemptError(self._address, status, outcome.error.error, outcome.error)

    def disconnect(self) -> None:
        """Ends all calls in progress."""
        self._current.clear()
        for stream in list(self._streams):
            stream.close()

    def close(self) -> None:
        self._closed = True
        self.disconnect()

    def _stream(self) -> MultiplexStream[Any] | None:
        now = time.monotonic()
        is_main = self._runtime.blocks_in_main_thread()
        if stream := self._current.get(is_main):
            if not stream.retired and now - stream.heard_at < IDLE_LIMIT:
                return stream
            self._current.pop(is_main, None)
            stream.retire()
            if stream.never_worked:
                self._paused_until = now + REFUSAL_PAUSE
        self._unary_calls = self._unary_calls + 1 if now - self._unary_call_at < IDLE_LIMIT else 1
        self._unary_call_at = now
        if self._unary_calls >= OPEN_AFTER_CALLS and now >= self._paused_until and self.is_supported:
            # A success ends this pause.
            self._paused_until = now + REFUSAL_PAUSE
            self._runtime.spawn("multiplex", functools.partial(self._open, is_main))
        return None

    async def _open(self, is_main: bool) -> None:
        try:
            if setting := _grpc_only_setting(self._address, self._context):
                raise ConnectionError(f"only gRPC obeys {setting}")
            tls = _tls_context(ssl.SSLContext, self._context.gateway_ca) if self._context.encrypted else None
            endpoint = Endpoint(self._address, tls, self._metadata, self._on_hint)
            stream = await self._runtime.open_multiplex(endpoint, OPEN_TIMEOUT)
        except OSError as error:
            log.info("calls to %s stay unary, because no Multiplex stream can be opened: %r", self._address, error)
            return
        self._streams.add(stream)
        self._current[is_main] = stream
        self._unary_calls, self._paused_until = 0, -math.inf
        if self._closed:
            self.disconnect()


def _grpc_only_setting(address: str, context: Context) -> str | None:
    """Returns an environment variable that applies to the gateway's gRPC channel, and that a stream would bypass."""
    names = ["GRPC_ADDRESS_HTTP_PROXY"]
    if context.encrypted:
        names.append("GRPC_SSL_CIPHER_SUITES")
    if context.allows_proxy(address):
        names += "grpc_proxy", "https_proxy", "http_proxy"
    return next(filter(os.environ.get, names), None)


@functools.lru_cache(maxsize=4)
def _tls_context(kind: type[ssl.SSLContext], ca: str | None) -> ssl.SSLContext:
    """Trusts what the gRPC channel trusts. `kind` is in the cache's key, because gevent can replace it after a fork."""
    # This protocol requires a valid certificate for the host name.
    context = kind(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["http/1.1"])
    if ca:
        # The comments of a PEM text can have characters that this parameter refuses.
        context.load_verify_locations(cadata=ca.encode("ascii", "ignore").decode())
    else:
        bundled = os.path.join(grpc.__path__[0], "_cython", "_credentials", "roots.pem")
        context.load_verify_locations(os.environ.get("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH") or bundled)
    return context
