"""The example service passes its own check against a node that keeps its keys in a dictionary."""

import queue
import runpy
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from conftest import Node

from nodenomad._proto import coordination_pb2, kv_pb2, pubsub_pb2


def test_the_ticket_service(node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    counters: dict[bytes, int] = {}
    tickets: dict[bytes, kv_pb2.Row] = {}
    lock = threading.Semaphore()
    sales: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()

    def messages() -> Iterator[pubsub_pb2.SubscribeResponse]:
        yield pubsub_pb2.SubscribeResponse(subscribed=True)
        while sale := sales.get():
            yield pubsub_pb2.SubscribeResponse(messages=[pubsub_pb2.ChannelMessage(message=sale)])

    def respond(request: Any) -> object:
        match request:
            case coordination_pb2.RegisterRequest():
                return coordination_pb2.RegisterResponse(registered=True)
            case coordination_pb2.AcquireLockRequest():
                lock.acquire()
                return coordination_pb2.LockResponse(held=True, fence_key=b"fence", fence_value=b"1")
            case coordination_pb2.RenewLockRequest():
                return coordination_pb2.LockResponse(held=True)
            case coordination_pb2.ReleaseLockRequest():
                lock.release()
            case kv_pb2.IncrRequest(key=key):
                counters[key] = counters.get(key, 0) + 1
                return kv_pb2.IncrResponse(value=counters[key])
            case kv_pb2.CountRequest():
                return kv_pb2.CountResponse(count=len(tickets))
            case kv_pb2.TxnRequest(then=then, conditions=conditions):
                tickets[then[0].key] = kv_pb2.Row(value=then[0].put.value)
                return kv_pb2.TxnResponse(done=conditions[0].key == b"fence")
            case kv_pb2.GetManyRequest(keys=keys):
                return kv_pb2.GetManyResponse(results=[kv_pb2.GetResponse(row=tickets.get(key)) for key in keys])
            case pubsub_pb2.PublishRequest(message=message):
                sales.put(message)
            case pubsub_pb2.SubscribeRequest():
                return messages()
        return coordination_pb2.DeregisterResponse()

    node.respond = respond
    context = tmp_path / "app.toml"
    context.write_text(f'gateways = ["{node.address}"]\ntoken = "t"\ninsecure = true\n')
    monkeypatch.setenv("NODENOMAD_CONTEXT", str(context))
    try:
        runpy.run_path(str(Path(__file__).parent.parent / "examples/tickets.py"), run_name="__main__")
    finally:
        sales.put(None)
    assert len(tickets) == 3
    assert node.received(coordination_pb2.DeregisterRequest)
