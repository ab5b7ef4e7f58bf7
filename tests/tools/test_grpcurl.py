"""Calls every gRPC method with `grpcurl`, which knows the services only through reflection."""

import base64
import json
import re
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from cluster import Cluster
from launcher import TIMEOUT, wait_until
from manual import ROOT

HEALTH = "grpc.health.v1.Health"


def run(
    cluster: Cluster, *arguments: str, options: Sequence[str] = ("-plaintext",)
) -> subprocess.CompletedProcess[str]:
    line = ["grpcurl", *options, cluster.address, *arguments]
    return subprocess.run(line, env=cluster.environment, capture_output=True, text=True, timeout=TIMEOUT)


def listing(cluster: Cluster, *service: str) -> set[str]:
    result = run(cluster, "list", *service)
    assert result.returncode == 0, result.stderr
    return set(result.stdout.split())


def messages(lines: Iterable[str]) -> Iterator[Any]:
    """Parses the output of grpcurl, which indents everything but the braces around each message."""
    message = ""
    for line in lines:
        message += line
        if line.rstrip() in ("}", "{}"):
            yield json.loads(message)
            message = ""
    assert not message, f"incomplete message: {message}"


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class Service:
    """Calls the methods of a service, and tracks which of them no call has covered yet."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._cluster = cluster
        self._name = name
        self.uncalled = {method.removeprefix(f"{name}.") for method in listing(cluster, name)}

    def stream(self, method: str, **request: object) -> list[Any]:
        self.uncalled.discard(method)
        options = ["-plaintext", "-emit-defaults", "-d", json.dumps(request)]
        result = run(self._cluster, f"{self._name}/{method}", options=options)
        assert result.returncode == 0, f"{method}: {result.stderr}"
        return list(messages(result.stdout.splitlines()))

    def call(self, method: str, **request: object) -> Any:
        (response,) = self.stream(method, **request)
        return response

    @contextmanager
    def follow(self, method: str, **request: object) -> Iterator[Iterator[Any]]:
        """Yields the messages of a stream that never ends."""
        self.uncalled.discard(method)
        options = ["-plaintext", "-emit-defaults", f"-max-time={TIMEOUT}", "-d", json.dumps(request)]
        line = ["grpcurl", *options, self._cluster.address, f"{self._name}/{method}"]
        with subprocess.Popen(line, env=self._cluster.environment, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            try:
                yield messages(process.stdout)
            finally:
                process.kill()


def test_reflection_lists_the_methods_of_the_proto_files(cluster: Cluster) -> None:
    services = {"Kv", "Collections", "Coordination", "PubSub", "Cluster"}
    assert {name for name in listing(cluster) if not name.startswith("grpc.reflection.")} == {
        HEALTH,
        *(f"nomad.v1.{service}" for service in services),
    }
    for service in services:
        source = (ROOT / f"proto/nomad/v1/{service.lower()}.proto").read_text(encoding="utf-8")
        methods = re.findall(r"^ *rpc (\w+)", source, re.MULTILINE)
        assert listing(cluster, f"nomad.v1.{service}") == {f"nomad.v1.{service}.{method}" for method in methods}


def test_every_kv_method(cluster: Cluster) -> None:
    kv = Service(cluster, "nomad.v1.Kv")
    a, b, count, everything = b64("/kv/a"), b64("/kv/b"), b64("/kv/count"), {"prefix": b64("/kv/")}
    written = kv.call("Put", key=a, value=b64("one"))["ts"]
    row = kv.call("Get", key=a)["row"]
    assert (row["value"], row["ts"]) == (b64("one"), written)
    at = kv.call("Snapshot")["at"]
    assert kv.call("Incr", key=count, by=-3)["value"] == "-3"
    conditions = [{"key": a, "condition": {"ts": written}}]
    assert kv.call("Txn", conditions=conditions, then=[{"key": b, "put": {"value": b64("two")}}])["done"]
    assert kv.call("Delete", key=a)["existed"]
    assert cluster.rows("/kv/") == {b"/kv/b": b"two", b"/kv/count": b"-3"}
    assert [row["key"] for page in kv.stream("Range", range=everything, at=at) for row in page["rows"]] == [a]
    batches = kv.stream("Query", query="SELECT key FROM $p WHERE value < 0", parameters_json='{"p": "/kv/"}')
    assert batches[0]["columns"] == ["key"]
    assert [row for batch in batches for row in batch["rowsJson"]] == ['["/kv/count"]']
    changes = kv.stream("Changes", range=everything, after=at, once=True)
    assert [change["key"] for message in changes for change in message["changes"]] == [count, b, a]
    (result,) = kv.call("Batch", operations=[{"key": a, "put": {"value": b64("again")}}])["results"]
    assert result["state"] == "BATCH_STATE_COMMITTED"
    assert kv.call("Expire", key=a, ttl_ms=3_600_000)["existed"]
    assert [found["row"]["value"] for found in kv.call("GetMany", keys=[b, a])["results"]] == [b64("two"), b64("again")]
    responses = kv.stream("Multiplex", calls=[{"get": {"key": a}}])
    (multiplexed,) = [result for response in responses for result in response.get("results", [])]
    assert multiplexed["get"]["row"]["value"] == b64("again")
    assert responses[-1]["last"]
    kv.call("CreateFeed", name="kv", prefix=b64("/kv/"))
    assert kv.call("Add", key=count, add={"by": 5, "max": 2})["value"] == "2"
    batches = kv.stream("FollowFeed", name="kv", once=True)
    assert [change["key"] for batch in batches for changed in batch["sets"] for change in changed["changes"]] == [count]
    assert [feed["name"] for feed in kv.call("ListFeeds")["feeds"]] == ["kv"]
    assert kv.call("DeleteFeed", name="kv")["existed"]
    assert kv.call("Count", range=everything)["count"] == "3"
    assert kv.call("DeletePrefix", prefix=b64("/kv/"))["deleted"] == "3"
    assert cluster.http.request("PUT", "/v1/graph?graph=/kv-graph/").status < 300
    kv.call("GraphWrite", graph="/kv-graph/", put_vertex={"id": "ann"})
    assert kv.call("GraphWrite", graph="/kv-graph/", delete_vertex="ann")["deleted"]
    assert cluster.address in [gateway["address"] for gateway in kv.call("Gateways")["gateways"]]
    assert not kv.uncalled


def test_every_collections_method(cluster: Cluster) -> None:
    service = Service(cluster, "nomad.v1.Collections")
    key, elements = b64("/collections/set"), [{"name": b64("a")}]
    assert service.call("Update", key=key, operation="COLLECTION_OPERATION_SET_ADD", elements=elements)["result"] == "1"
    assert service.call("Read", key=key, type="COLLECTION_TYPE_SET")["elements"][0]["name"] == b64("a")
    assert not service.uncalled


def test_every_coordination_method(cluster: Cluster) -> None:
    service = Service(cluster, "nomad.v1.Coordination")
    name, ttl_ms = b64("/coordination/lock"), 600_000
    token = service.call("AcquireLock", name=name, holder="ann", ttl_ms=ttl_ms)["token"]
    assert service.call("RenewLock", name=name, holder="ann", ttl_ms=ttl_ms, value=b64("new"))["token"] == token
    lock = service.call("GetLock", name=name)
    assert (lock["holder"], lock["token"], lock["value"]) == ("ann", token, b64("new"))
    with service.follow("ObserveLock", name=name) as states:
        assert next(states)["holder"] == "ann"
        service.call("ReleaseLock", name=name, holder="ann")
        assert not next(states)["held"]
    key, value = b64("/coordination/workers/1"), b64("here")
    assert service.call("Register", key=key, value=value, ttl_ms=ttl_ms)["registered"]
    assert cluster.rows("/coordination/workers/") == {b"/coordination/workers/1": b"here"}
    service.call("Deregister", key=key, value=value)
    assert cluster.rows("/coordination/workers/") == {}
    assert not service.uncalled


def test_every_pubsub_method(cluster: Cluster) -> None:
    service = Service(cluster, "nomad.v1.PubSub")
    with service.follow("Subscribe", channels=[b64("news")]) as responses:
        assert next(responses)["subscribed"]
        assert service.call("Publish", channel=b64("news"), message=b64("hello"))["receivers"] == "1"
        assert next(responses)["messages"] == [{"channel": b64("news"), "message": b64("hello"), "pattern": ""}]
    assert not service.uncalled


def test_every_cluster_method(cluster: Cluster) -> None:
    service = Service(cluster, "nomad.v1.Cluster")
    # With these settings, the second node gets a replica of a data shard only through the migration below.
    for name, value in {"replicas": "1", "rebalance": "0"}.items():
        assert service.call("Config", name=name, value=value)["settings"][0]["value"] == value
    cluster.add_node("n2")
    wait_until("two live nodes", lambda: service.call("Status")["nodesUp"] == "2")
    assert [node["id"] for node in service.call("Nodes")["nodes"]] == ["n1", "n2"]
    assert service.call("Monitor")["full"]
    shard = service.call("Shards")["shards"][-1]["id"]
    assert shard in " ".join(service.call("Why", key=b64("/a"))["sentences"])
    (change,) = service.call("Plan", move={"shard": shard, "to": "n2"})["plan"]["changes"]
    assert (change["source"], change["target"]) == ("n1", "n2")
    new_shard = service.call("Order", split_shard={"shard": shard, "at": b64("/x")})["shard"]
    wait_until("the split", lambda: service.call("Shards")["shards"][-1]["id"] == new_shard)
    assert service.call("Migrate", shard=new_shard, to="n2")["migration"]["target"] == "n2"
    wait_until("the migration", lambda: service.call("Shards", shard=new_shard)["shards"][0].get("leader") == "n2")
    assert service.call("Label", node="n2", set=["rack=7"])["summary"] == "n2: rack=7"
    assert service.call("Advise")["shards"] == []
    assert service.call("Outbox")["deadLetters"] == []
    assert service.call("Function", name="late", source="return late")["source"] == "return late"
    missing = run(cluster, "nomad.v1.Cluster/Resolve", options=["-plaintext", "-d", '{"drop_letter": 1}'])
    assert "NotFound" in missing.stderr, missing.stderr
    service.uncalled.remove("Resolve")
    assert not service.uncalled


def test_every_health_method(cluster: Cluster) -> None:
    health = Service(cluster, HEALTH)
    for service in ("", "nomad.v1.Kv", "nomad.v1.Cluster"):
        assert health.call("Check", service=service) == {"status": "SERVING"}
    with health.follow("Watch") as states:
        assert next(states) == {"status": "SERVING"}
    assert not health.uncalled


def test_a_token_over_tls_has_the_permissions_of_its_user(cluster: Cluster, tmp_path: Path) -> None:
    ca = tmp_path / "ca.pem"
    ca.write_text(cluster.command("cert", "ca"))
    cluster.command("user", "add", "ann", "--role=reader")
    cluster.command("kv", "put", "/tls", "secret")
    token = cluster.command("user", "token", "ann", "--output=raw")
    options = [f"-cacert={ca}", "-H", f"Authorization: Bearer {token}", "-d", json.dumps({"key": b64("/tls")})]
    read = run(cluster, "nomad.v1.Kv/Get", options=options)
    assert read.returncode == 0, read.stderr
    assert json.loads(read.stdout)["row"]["value"] == b64("secret")
    # The guest would be allowed to delete the key. grpcurl decodes the error's details through reflection.
    refusal = run(cluster, "nomad.v1.Kv/Delete", options=options).stderr
    assert "Code: PermissionDenied" in refusal
    assert "@error" not in refusal
    assert cluster.rows("/tls") == {b"/tls": b"secret"}
