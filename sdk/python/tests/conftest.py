"""A scripted gRPC server in place of a node, for responses that a real cluster cannot be made to give on demand."""

import asyncio
import subprocess
import threading
from collections import Counter, deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest
from blocking import Blocking
from google.protobuf import message_factory

import nodenomad as nn
from nodenomad import aio
from nodenomad._proto import collections_pb2, coordination_pb2, error_pb2, kv_pb2, pubsub_pb2


@dataclass
class Failure:
    """An error status. Without a `report`, it looks like a broken connection."""

    status: grpc.StatusCode
    report: error_pb2.Error | None = None


class Node:
    """Answers `Gateways`, and every other call with the next entry of `script`. The last entry repeats."""

    def __init__(self, key: str = "", certificate: str = "") -> None:
        self.certificate = certificate
        self.script: deque[Any] = deque()
        # Replaces the script with a function of the request.
        self.respond: Callable[[Any], Any] | None = None
        self.requests: list[Any] = []
        # The token of each request, and the valid tokens if the node checks them.
        self.tokens: list[str] = []
        self.accepted: set[str] | None = None
        self.listing: kv_pb2.GatewaysResponse | Failure = kv_pb2.GatewaysResponse(cluster_id="c", seen=100)
        # Runs before a liveness probe is answered.
        self.on_probe: Callable[[grpc.ServicerContext], None] = lambda _: None
        services: dict[str, dict[str, Any]] = {}
        files = [module.DESCRIPTOR for module in (collections_pb2, coordination_pb2, kv_pb2, pubsub_pb2)]
        for method in (m for file in files for service in file.services_by_name.values() for m in service.methods):
            handlers = services.setdefault(method.containing_service.full_name, {})
            parse = message_factory.GetMessageClass(method.input_type).FromString
            if method.server_streaming:
                handlers[method.name] = grpc.unary_stream_rpc_method_handler(self._stream, parse, _serialize)
            else:
                handlers[method.name] = grpc.unary_unary_rpc_method_handler(self._unary, parse, _serialize)
        services["grpc.health.v1.Health"] = {"Check": grpc.unary_unary_rpc_method_handler(self._check)}
        self.server = grpc.server(
            ThreadPoolExecutor(64), [grpc.method_handlers_generic_handler(*service) for service in services.items()]
        )
        if certificate:
            credentials = grpc.ssl_server_credentials([(key.encode(), certificate.encode())])
            port = self.server.add_secure_port("127.0.0.1:0", credentials)
        else:
            port = self.server.add_insecure_port("127.0.0.1:0")
        self.address = f"127.0.0.1:{port}"
        self.server.start()

    def will(self, *script: Any) -> None:
        self.script = deque(script)

    def received(self, kind: type) -> list[Any]:
        return [request for request in self.requests if isinstance(request, kind)]

    def _next(self, request: Any, context: grpc.ServicerContext) -> Any:
        metadata: Any = context.invocation_metadata()
        token = dict(metadata).get("authorization", "").removeprefix("Bearer ")
        if self.accepted is not None and token not in self.accepted:
            _deliver(UNAUTHENTICATED, context)
        if isinstance(request, kv_pb2.GatewaysRequest):
            return self.listing
        self.tokens.append(token)
        self.requests.append(request)
        if self.respond:
            return self.respond(request)
        return self.script.popleft() if len(self.script) > 1 else self.script[0]

    def _unary(self, request: Any, context: grpc.ServicerContext) -> Any:
        return _deliver(self._next(request, context), context)

    def _check(self, request: bytes, context: grpc.ServicerContext) -> bytes:
        self.on_probe(context)
        return request

    def _stream(self, request: Any, context: grpc.ServicerContext) -> Iterator[Any]:
        for response in self._next(request, context):
            yield _deliver(response, context)


class Attempts(nn.Hooks):
    def __init__(self) -> None:
        self.counts: Counter[tuple[str, str]] = Counter()
        self._lock = threading.Lock()

    def on_attempt(self, attempt: nn.Attempt) -> None:
        with self._lock:
            self.counts[attempt.method, attempt.gateway] += 1


def self_signed(directory: Path, name: str = "IP:127.0.0.1") -> tuple[str, str]:
    """Writes the files `key` and `cert`, and returns their contents."""
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out cert"
    names = ["-subj", "/CN=node", "-addext", f"subjectAltName={name}"]
    subprocess.run([*command.split(), *names], cwd=directory, check=True, capture_output=True)
    return (directory / "key").read_text(), (directory / "cert").read_text()


def _serialize(message: Any) -> bytes:
    return bytes(message.SerializeToString())


def _deliver(response: Any, context: grpc.ServicerContext) -> Any:
    if isinstance(response, Failure):
        if response.report:
            context.set_trailing_metadata((("nomad-error-bin", response.report.SerializeToString()),))
        context.abort(response.status, "scripted")
    return response(context) if callable(response) else response


def reported(status: grpc.StatusCode, code: str, **fields: Any) -> Failure:
    return Failure(status, error_pb2.Error(code=code, **{"outcome": error_pb2.OUTCOME_NOTHING_CHANGED, **fields}))


BROKEN = Failure(grpc.StatusCode.UNAVAILABLE)
BUSY = reported(grpc.StatusCode.UNAVAILABLE, "unavailable", retryable=True)
CONFLICT = reported(grpc.StatusCode.ABORTED, "conflict", conclusive=True, retryable=True)
FORBIDDEN = reported(grpc.StatusCode.PERMISSION_DENIED, "forbidden")
UNAUTHENTICATED = reported(grpc.StatusCode.UNAUTHENTICATED, "unauthenticated")
# Ends a call like its deadline would, but without a race against the clock.
WAIT_AN_HOUR = reported(grpc.StatusCode.RESOURCE_EXHAUSTED, "rate_limited", retryable=True, retry_after_ms=3_600_000)


def page(*keys: bytes) -> kv_pb2.RangeResponse:
    return kv_pb2.RangeResponse(at=7, rows=[kv_pb2.Row(key=key) for key in keys])


def event(ts: int, *keys: bytes) -> kv_pb2.ChangesResponse:
    return kv_pb2.ChangesResponse(ts=ts, changes=[kv_pb2.Change(key=key, kind=kv_pb2.CHANGE_KIND_PUT) for key in keys])


def hang(context: grpc.ServicerContext) -> None:
    """A script entry that does not respond until the client gives up."""
    ended = threading.Event()
    if context.add_callback(ended.set):
        ended.wait()
    context.abort(grpc.StatusCode.CANCELLED, "the client gave up")


@pytest.fixture(scope="session")
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    yield loop
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


@pytest.fixture(params=["sync", "aio"])
def both_clients(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs a test a second time, with `nn.Client` and `nn.connect` creating asyncio clients."""
    if request.param == "aio":
        loop = request.getfixturevalue("loop")
        monkeypatch.setattr(nn, "Client", lambda *args, **options: Blocking(loop, aio.Client(*args, **options)))
        monkeypatch.setattr(nn, "connect", lambda *args, **options: Blocking(loop, aio.connect(*args, **options)))


@pytest.fixture
def new_node() -> Iterator[Callable[..., Node]]:
    nodes: list[Node] = []

    def create(*tls: str) -> Node:
        nodes.append(Node(*tls))
        return nodes[-1]

    yield create
    for each in nodes:
        each.server.stop(None).wait()


@pytest.fixture
def node(new_node: Callable[[], Node]) -> Node:
    return new_node()


@pytest.fixture
def client(node: Node) -> Iterator[nn.Client]:
    with nn.Client(nn.Context([node.address]), timeout=30) as client:
        yield client
