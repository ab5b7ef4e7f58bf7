"""A running client follows its context file, and no request fails because of the change."""

import json
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest
from conftest import BROKEN, FORBIDDEN, UNAUTHENTICATED, Node, event, hang, self_signed

import nodenomad as nn
from nodenomad import _pool
from nodenomad._gateway import channel_options
from nodenomad._proto import kv_pb2

pytestmark = pytest.mark.usefixtures("both_clients")
DONE = kv_pb2.IncrResponse(value=1, ts=200)


class File:
    def __init__(self, path: Path) -> None:
        self.path = path

    def write(self, node: Node, token: str) -> None:
        fields = {"gateways": [node.address], "token": token, "gateway-ca": node.certificate}
        self.path.write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in fields.items() if value))


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> File:
    monkeypatch.setattr(_pool, "RELOAD_INTERVAL", 0.01)
    monkeypatch.setattr(_pool, "DRAIN_INTERVAL", 0.01)
    return File(tmp_path / "app.toml")


@pytest.fixture
def new_tls_node(new_node: Callable[[str, str], Node], tmp_path: Path) -> Callable[[], Node]:
    return lambda: new_node(*self_signed(tmp_path))


def call_until(client: nn.Client, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 30
    while not condition():
        assert client.incr("k").value == 1
        assert time.monotonic() < deadline


@pytest.mark.parametrize("kind", ["write", "graph write", "read"])
def test_a_rejected_token_makes_the_client_read_the_file_at_once(
    node: Node, file: File, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(_pool, "RELOAD_INTERVAL", 3600)
    # An empty message is a valid response of every call.
    node.will(kv_pb2.GetResponse())
    file.write(node, "old")
    with nn.connect(file.path) as client:
        calls: dict[str, Callable[[], object]] = {
            "write": lambda: client.incr("k"),
            "graph write": lambda: client.graph("/g/").put_vertex("a"),
            "read": lambda: client.get("k"),
        }
        calls[kind]()
        node.accepted = {"new"}
        with pytest.raises(nn.UnauthenticatedError):
            calls[kind]()
        file.write(node, "new")
        calls[kind]()
    assert node.tokens == ["old", "new"]


def test_a_client_that_started_with_a_rejected_token_recovers(node: Node, file: File) -> None:
    node.will(DONE)
    node.accepted = {"new"}
    file.write(node, "old")
    with nn.connect(file.path) as client:
        for token in ["old", "wrong"]:
            file.write(node, token)
            with pytest.raises(nn.UnauthenticatedError):
                client.incr("k")
        file.write(node, "new")
        assert client.incr("k").value == 1


def test_a_watch_outlives_its_token(node: Node, file: File) -> None:
    node.will([event(5), event(6, b"a"), FORBIDDEN], [event(6), event(7, b"b"), FORBIDDEN])
    file.write(node, "old")
    with nn.connect(file.path) as client, client.watch() as watch:
        file.write(node, "new")
        node.accepted = {"new"}
        assert [next(watch).ts, next(watch).ts] == [6, 7]
        with pytest.raises(nn.PermissionDeniedError):
            next(watch)
    assert [request.after for request in node.requests] == [0, 6]


def test_a_new_ca_and_gateway_take_over_streams_but_let_calls_finish(
    new_tls_node: Callable[[], Node], file: File
) -> None:
    old, new = new_tls_node(), new_tls_node()
    arrived, released = threading.Event(), threading.Event()

    def held(_: grpc.ServicerContext) -> Any:
        arrived.set()
        released.wait(30)
        return kv_pb2.GraphWriteResponse(deleted=True)

    old.will([event(5), hang], held, DONE)
    new.will(DONE)
    file.write(old, "old")
    with nn.connect(file.path) as client, client.watch() as watch, ThreadPoolExecutor(1) as executor:
        write = executor.submit(client.graph("/g/").delete_vertex, "a")
        assert arrived.wait(30)
        file.write(new, "new")
        call_until(client, lambda: len(new.requests) > 100)
        released.set()
        assert write.result().existed
        new.will([event(5), event(6, b"a"), hang])
        assert next(watch).ts == 6
    assert (new.requests[-1].after, set(new.tokens)) == (5, {"new"})


def test_a_half_written_file_is_ignored(new_tls_node: Callable[[], Node], file: File) -> None:
    node = new_tls_node()
    file.write(node, "old")
    with nn.connect(file.path) as client:
        context = client._pool._file
        assert context
        file.write(node, "new")
        text = file.path.read_bytes().rstrip()
        file.path.unlink()
        assert context.reload().token == "old"
        with file.path.open("wb", buffering=0) as partial:
            for byte in text:
                assert context.reload().token == "old", file.path.read_text()
                partial.write(bytes([byte]))
        assert context.reload().token == "new"


@pytest.mark.parametrize("fault", ["token", "cluster"])
def test_a_context_that_does_not_work_is_not_used(
    new_node: Callable[[], Node], file: File, caplog: pytest.LogCaptureFixture, fault: str
) -> None:
    ours, other = new_node(), new_node()
    ours.will(DONE)
    other.will(DONE)
    listing = other.listing
    other.listing = UNAUTHENTICATED if fault == "token" else kv_pb2.GatewaysResponse(cluster_id="foreign")
    file.write(ours, "old")
    with nn.connect(file.path, breaker_cooldown=0.1) as client:
        client.incr("k")
        file.write(other, "new")
        call_until(client, lambda: "does not work yet" in caplog.text)
        client.incr("k")
        ours.will(FORBIDDEN, DONE)
        with pytest.raises(nn.PermissionDeniedError):
            client.incr("k")
        assert not other.requests
        other.listing = listing
        call_until(client, lambda: other.requests)


def test_a_write_in_doubt_keeps_its_token(node: Node, file: File) -> None:
    arrived, switched = threading.Event(), threading.Event()

    def lose_response(context: grpc.ServicerContext) -> None:
        arrived.set()
        switched.wait(30)
        context.abort(BROKEN.status, "scripted")

    node.will(lose_response, DONE)
    file.write(node, "old")
    with nn.connect(file.path) as client, ThreadPoolExecutor(1) as executor:
        write = executor.submit(client.incr, "doubt")
        assert arrived.wait(30)
        file.write(node, "new")
        call_until(client, lambda: "new" in node.tokens)
        switched.set()
        write.result()
    sent = [(r.id.retry, token) for r, token in zip(node.requests, node.tokens, strict=True) if r.key == b"doubt"]
    assert sent == [(False, "old"), (True, "old")]


def test_the_environment_selects_a_context_by_path_or_name(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.will(DONE)
    file = File(tmp_path / "nodenomad/contexts/shop.toml")
    file.path.parent.mkdir(parents=True)
    file.write(node, "t")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    for selection in [str(file.path), "shop"]:
        monkeypatch.setenv("NODENOMAD_CONTEXT", selection)
        with nn.connect() as client:
            assert client.incr("k").value == 1
            with pytest.raises(TypeError, match="ttl_ms"):
                client.put("k", "v", ttl_ms=1)  # type: ignore[call-arg]
    with pytest.raises(TypeError, match="timeout_ms"):
        nn.connect(timeout_ms=1)  # type: ignore[call-arg]
    monkeypatch.delenv("NODENOMAD_CONTEXT")
    with pytest.raises(nn.ContextError, match="NODENOMAD_CONTEXT"):
        nn.connect()


def test_a_loopback_address_is_not_reached_through_a_proxy(
    new_tls_node: Callable[[], Node], file: File, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = new_tls_node()
    node.will(DONE)
    file.write(node, "t")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("grpc_proxy", f"http://127.0.0.1:{closed.getsockname()[1]}")
        monkeypatch.setenv("no_grpc_proxy", "example")
        with nn.connect(file.path) as client:
            assert client.incr("k").value == 1


def test_a_host_name_is_resolved_again_within_a_second_and_can_use_a_proxy() -> None:
    options = dict(channel_options("db.example:7300", nn.Context(["db.example:7300"], tls=True)))
    assert (options["grpc.dns_min_time_between_resolutions_ms"], options["grpc.enable_http_proxy"]) == (1000, 1)
