"""Translates the requests of the conformance harness into SDK calls. ../conformance/README.md has the protocol.

With the argument `aio`, the runner uses the asyncio client. The same coroutines drive the synchronous client, in
threads and without ever suspending.
"""

import asyncio
import contextlib
import inspect
import json
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import nodenomad as nn
from nodenomad import aio
from nodenomad._threads import run

Json = dict[str, Any]
Client = nn.Client | aio.Client
Leases = dict[str, nn.Lease | aio.Lease]
# An incomplete batch also has the type of its cause, so it comes first.
ERROR_TYPES = {
    nn.IncompleteBatchError: "incomplete_batch",
    nn.SchemaViolationError: "schema_violation",
    nn.DuplicateValueError: "duplicate",
    nn.LeaseLostError: "lock_lost",
    nn.FeedBrokenError: "feed_broken",
    nn.FeedMovedError: "feed_moved",
    nn.BoundExceededError: "bound_exceeded",
}


class Recorder(nn.Hooks):
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._events: Json = {"attempts": [], "breakers": []}

    def on_attempt(self, attempt: nn.Attempt) -> None:
        event = {"method": attempt.method.lower(), "gateway": attempt.gateway, "ok": attempt.error is None}
        with self._lock:
            self._events["attempts"].append(event)

    def on_breaker(self, gateway: str, is_open: bool) -> None:
        with self._lock:
            self._events["breakers"].append({"gateway": gateway, "open": is_open})

    def take(self) -> Json:
        with self._lock:
            events, self._events = self._events, {"attempts": [], "breakers": []}
        return events


class Feed:
    """A stream whose reads can time out. A synchronous read cannot be cancelled, so it stays pending in a thread."""

    def __init__(self, stream: nn.Stream[Any] | aio.Stream[Any]) -> None:
        self._stream = stream
        self._thread = ThreadPoolExecutor(1)
        self._pending: Future[Any] | None = None

    async def read(self, count: int, wait: float | None) -> list[Json]:
        began = time.monotonic()
        changes: list[Json] = []
        with contextlib.suppress(TimeoutError):
            while len(changes) < count:
                changes += changes_json(await self._next(None if wait is None else began + wait - time.monotonic()))
        return changes

    async def _next(self, timeout: float | None) -> Any:
        if isinstance(self._stream, aio.Stream):
            return await asyncio.wait_for(anext(self._stream), timeout)
        pending = self._pending = self._pending or self._thread.submit(next, self._stream)
        pending.exception(timeout)
        self._pending = None
        return pending.result()

    async def close(self) -> None:
        await done(self._stream.close())
        self._thread.shutdown(wait=False)


async def collect[T](items: Iterator[T] | AsyncIterator[T]) -> list[T]:
    return [item async for item in items] if isinstance(items, AsyncIterator) else list(items)


async def done[T](result: Awaitable[T] | T) -> T:
    return await result if inspect.isawaitable(result) else result


def raw(text: str) -> bytes:
    return text.encode("latin-1")


def text(data: bytes) -> str:
    return data.decode("latin-1")


def seconds(request: Json, name: str) -> float | None:
    return request[name] / 1000 if name in request else None


def bounds(request: Json) -> Json:
    return {name: raw(key) for name, key in request["range"].items()}


def sum_bounds(request: Json) -> Json:
    return {name: int(request[name]) for name in ("min", "max") if name in request}


def condition(test: Json) -> nn.Condition:
    if "exists" in test:
        return nn.Exists(test["exists"])
    return nn.ValueIs(raw(test["value"])) if "value" in test else nn.TsIs(int(test["ts"]))


def operation(step: Json) -> nn.Operation:
    key = raw(step["key"])
    match step["op"]:
        case "get":
            return nn.Get(key)
        case "put":
            return nn.Put(key, raw(step["value"]), seconds(step, "ttl_ms"), step.get("keep_ttl", False))
        case "delete":
            return nn.Delete(key)
        case _:
            return nn.Incr(key, int(step["by"]), seconds(step, "ttl_ms"), **sum_bounds(step))


def row_json(row: nn.Row | None) -> Json | None:
    if row is None:
        return None
    expiry = str(row.expires_at_ms or 0)
    return {
        "key": text(row.key),
        "value": text(row.value),
        "ts": str(row.ts),
        "expires_at_ms": expiry,
        "collection": row.collection,
    }


def holder_json(holder: nn.Holder | None) -> Json:
    return {"holder": holder and {"id": holder.id, "token": str(holder.token), "value": text(holder.value)}}


def change_json(change: nn.Change) -> Json:
    previous = None if change.previous is None else text(change.previous)
    return {"key": text(change.key), "kind": change.kind, "value": text(change.value), "previous": previous}


def changes_json(item: nn.Event | nn.Message | nn.Gap | nn.Holder | None) -> list[Json]:
    match item:
        case nn.Event(ts, changes):
            return [{**change_json(change), "ts": str(ts)} for change in changes]
        case nn.Message(channel, data, pattern):
            return [{"channel": text(channel), "message": text(data), "pattern": text(pattern or b"")}]
        case nn.Gap():
            return [{"gap": True}]
        case _:
            return [holder_json(item)]


def lock_of(leases: Leases, name: str) -> nn.Lock | aio.Lock:
    lock = leases[name]
    assert isinstance(lock, nn.Lock | aio.Lock), f"{name} is not a lock"
    return lock


def error_json(error: Exception) -> Json:
    if isinstance(error, nn.Error):
        return {
            "code": error.code,
            "outcome": error.outcome,
            "message": str(error),
            "type": next((name for kind, name in ERROR_TYPES.items() if isinstance(error, kind)), None),
            **{name: getattr(error, name) or None for name in ["request_id", "reason", "schema", "field"]},
        }
    return {"message": repr(error)}


async def transaction_step(
    client: Client, leases: Leases, txn: nn.Transaction | aio.Transaction, step: Json, first_run: bool
) -> Json:
    key = raw(step.get("key", ""))
    match step["op"]:
        case "get":
            row = await done(txn.get(key))
            return {"value": text(row.value) if row else None}
        case "range":
            return {"rows": [row_json(row) for row in await done(txn.range(**bounds(step)))]}
        case "put":
            txn.put(key, raw(step["value"]), ttl=seconds(step, "ttl_ms"), keep_ttl=step.get("keep_ttl", False))
        case "get_many":
            rows = await done(txn.get_many(map(raw, step["keys"])))
            return {"values": [text(row.value) if row else None for row in rows]}
        case "add_blindly":
            txn.add(key, int(step["by"]), **sum_bounds(step))
        case "delete":
            txn.delete(key)
        case "add":
            row = await done(txn.get(key))
            txn.put(key, str((int(row.value) if row else 0) + int(step["by"])))
        case "interfere":
            if first_run:
                await done(client.put(key, raw(step["value"])))
        case "fence":
            await done(txn.require_lock(lock_of(leases, step["lease"])))
        case "fail":
            raise RuntimeError("closure failed")
        case other:
            raise ValueError(f"unknown step {other}")
    return {}


async def transaction(client: Client, leases: Leases, body: list[Json]) -> Json:
    runs = 0

    async def closure(txn: nn.Transaction | aio.Transaction) -> tuple[list[Json], nn.Transaction | aio.Transaction]:
        nonlocal runs
        runs += 1
        return [await transaction_step(client, leases, txn, step, runs == 1) for step in body], txn

    try:
        if isinstance(client, aio.Client):
            results, txn = await client.transaction(closure)
        else:
            results, txn = client.transaction(lambda txn: run(closure(txn)))
        return {"results": results, "runs": runs, "ts": str(txn.committed_at)}
    except (nn.Error, RuntimeError) as error:
        return {"error": error_json(error), "runs": runs}


async def commit_batch(client: Client, leases: Leases, batch: nn.FeedBatch, body: list[Json] | None) -> None:
    runs = 0

    async def closure(txn: nn.Transaction | aio.Transaction) -> None:
        nonlocal runs
        runs += 1
        txn.advance(batch)
        for step in body or ():
            await transaction_step(client, leases, txn, step, runs == 1)

    if body is None:
        await done(client.advance(batch))
    elif isinstance(client, aio.Client):
        await client.transaction(closure)
    else:
        client.transaction(lambda txn: run(closure(txn)))


async def consume(client: Client, leases: Leases, request: Json) -> list[Json]:
    changes: list[Json] = []
    for batch in await collect(client.follow(request["feed"], once=True, previous=request.get("previous", False))):
        for _ in range(request["commits"]):
            await commit_batch(client, leases, batch, request.get("body"))
        changes += (change for event in batch.events for change in changes_json(event))
    return changes


async def update(client: Client, key: bytes, request: Json) -> nn.UpdateResult:
    names = [raw(element.get("name", "")) for element in request["elements"]]
    values = [raw(element.get("value", "")) for element in request["elements"]]
    ttl = seconds(request, "ttl_ms")
    match request["operation"]:
        case "set_add":
            return await done(client.set(key).add(*names, ttl=ttl))
        case "set_remove":
            return await done(client.set(key).remove(*names, ttl=ttl))
        case "map_put":
            return await done(client.map(key).put(dict(zip(names, values, strict=True)), ttl=ttl))
        case "map_remove":
            return await done(client.map(key).remove(*names, ttl=ttl))
        case "map_incr":
            return await done(client.map(key).incr(names[0], int(request["by"]), ttl=ttl))
        case "list_push":
            return await done(client.list(key).push(*values, ttl=ttl))
        case "list_push_front":
            return await done(client.list(key).push_front(*values, ttl=ttl))
        case other:
            raise ValueError(f"unknown operation {other}")


async def read(client: Client, key: bytes, request: Json) -> list[Json]:
    name = request.get("name", "")
    match request["type"], "name" in request:
        case "set", False:
            return [{"name": text(member)} for member in await collect(client.set(key).members())]
        case "set", True:
            return [{"name": name}] if await done(client.set(key).contains(raw(name))) else []
        case "map", False:
            return [{"name": text(n), "value": text(v)} for n, v in await collect(client.map(key).items())]
        case "map", True:
            value = await done(client.map(key).get(raw(name)))
            return [] if value is None else [{"name": name, "value": text(value)}]
        case _:
            return [{"value": text(item)} for item in await collect(client.list(key).items())]


async def obtain(client: Client, leases: Leases, request: Json) -> Json:
    options: Json = {"ttl": seconds(request, "ttl_ms")} if "ttl_ms" in request else {}
    name = raw(request.get("name", ""))
    value = raw(request.get("value", ""))
    pending: Any
    if request["op"] == "register":
        pending = client.register(raw(request["key"]), value, **options)
    elif "wait_ms" in request:
        pending = client.try_lock(name, wait=request["wait_ms"] / 1000, value=value, **options)
    else:
        pending = client.campaign(name, value, **options) if "value" in request else client.lock(name, **options)
    if (lease := await done(pending)) is None:
        return {"held": False}
    leases[request["lease"]] = lease
    return {"held": True, "token": str(lease.token) if request["op"] == "lock" else None}


async def is_lost(lease: nn.Lease | aio.Lease, wait: float) -> bool:
    if isinstance(lease, nn.Lease):
        return lease.lost.wait(wait)
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(lease.lost.wait(), wait)
    return lease.lost.is_set()


async def call(client: Client, leases: Leases, request: Json) -> Json:
    ttl = seconds(request, "ttl_ms")
    key = raw(request.get("key", ""))
    at = int(request.get("at", 0))
    test = condition(request["if"]) if isinstance(request.get("if"), dict) else None
    match request["op"]:
        case "get":
            options = {name: request[name] for name in ["stale", "skip_renewal"] if name in request}
            return {"row": row_json(await done(client.get(key, at=at, **options)))}
        case "get_many":
            return {"rows": [row_json(row) for row in await done(client.get_many(map(raw, request["keys"]), at=at))]}
        case "count":
            return {"count": await done(client.count(**bounds(request)))}
        case "delete_prefix":
            return {"deleted": (await done(client.delete_prefix(raw(request["prefix"])))).deleted}
        case "expire":
            changed = await done(client.persist(key) if request.get("persist") else client.expire(key, ttl or 0))
            return {"existed": changed.existed, "accepted": changed.accepted_copies}
        case "query":
            table = await collect(client.query(request["query"]))
            return {"rows": [[str(cell) if type(cell) is int else cell for cell in row.values()] for row in table]}
        case "update":
            updated = await update(client, key, request)
            return {"result": str(updated.value or 0), "accepted": updated.accepted_copies}
        case "read":
            return {"elements": await read(client, key, request)}
        case "length":
            return {"length": await done(getattr(client, request["type"])(key).size())}
        case "lock" | "register":
            try:
                return await obtain(client, leases, request)
            except nn.AlreadyRegisteredError:
                return {"held": False}
        case "holder":
            return holder_json(await done(client.lock_holder(raw(request["name"]))))
        case "publish":
            return {"receivers": await done(client.publish(raw(request["channel"]), raw(request["message"])))}
        case "put":
            put = await done(client.put(key, raw(request["value"]), ttl=ttl, condition=test, allow_accepted=True))
            return {
                "done": put.done,
                "ts": str(put.ts),
                "current": row_json(put.current),
                "accepted": put.accepted_copies,
            }
        case "delete":
            gone = await done(client.delete(key, condition=test, allow_accepted=True))
            return {
                "done": gone.done,
                "ts": str(gone.ts),
                "existed": gone.existed,
                "current": row_json(gone.current),
                "accepted": gone.accepted_copies,
            }
        case "incr":
            total = await done(
                client.incr(key, int(request["by"]), ttl=ttl, allow_accepted=True, **sum_bounds(request))
            )
            return {"value": str(total.value), "ts": str(total.ts), "accepted": total.accepted_copies}
        case "snapshot":
            return {"at": str(await done(client.snapshot()))}
        case "txn":
            fence = lock_of(leases, request["fence"]).condition if "fence" in request else {}
            txn = await done(
                client.txn(
                    conditions={raw(each["key"]): condition(each) for each in request.get("if", [])} | fence,
                    then=map(operation, request.get("then", [])),
                    otherwise=map(operation, request.get("else", [])),
                )
            )
            results = [{"row": row_json(r.row), "existed": r.existed, "value": str(r.value)} for r in txn.results or ()]
            return {"done": txn.done, "ts": str(txn.ts), "results": results}
        case "transaction":
            return await transaction(client, leases, request["body"])
        case "create_feed":
            await done(
                client.create_feed(request["feed"], prefix=raw(request["prefix"]), keep=seconds(request, "keep_ms"))
            )
            return {}
        case "find_feed":
            feed = next((feed for feed in await done(client.feeds()) if feed.name == request["feed"]), None)
            return {
                "feed": feed and {"prefix": text(feed.prefix), "keep_ms": int(feed.keep * 1000), "state": feed.state}
            }
        case "delete_feed":
            return {"existed": await done(client.delete_feed(request["feed"]))}
        case "consume":
            return {"changes": await consume(client, leases, request)}
        case "batch":
            batch = client.batch(**{name: request[name] for name in ["group_size"] if name in request})
            for step in request["operations"]:
                if step["op"] == "put":
                    await done(batch.put(raw(step["key"]), raw(step["value"]), ttl=seconds(step, "ttl_ms")))
                else:
                    await done(batch.delete(raw(step["key"])))
            await done(batch.flush())
            return {}
        case "range":
            options = {name: request[name] for name in ["limit", "reverse", "keys_only"] if name in request}
            return {"rows": [row_json(row) for row in await collect(client.range(**bounds(request), **options, at=at))]}
        case other:
            raise ValueError(f"unknown op {other}")


def open_stream(client: Client, request: Json) -> Any:
    after = int(request.get("after", 0))
    match request["op"]:
        case "observe":
            return client.observe_lock(raw(request["name"]))
        case "subscribe":
            return client.subscribe(
                map(raw, request.get("channels", [])), patterns=map(raw, request.get("patterns", []))
            )
        case _ if "key" in request:
            return client.watch_key(raw(request["key"]), after=after)
        case _:
            return client.watch(**bounds(request), after=after, previous=request.get("previous", False))


class Runner:
    def __init__(self, connect: Callable[..., Client]) -> None:
        self._connect = connect
        self._clients: dict[str, Client] = {}
        self._recorders: dict[str, Recorder] = {}
        self._watches: dict[str, Feed] = {}
        self._leases: Leases = {}
        self._output = threading.Lock()

    async def respond(self, request: Json) -> None:
        try:
            response = await self._execute(request)
        except Exception as error:
            response = {"error": error_json(error)}
        with self._output:
            print(json.dumps({"id": request["id"], **response}), flush=True)

    async def _execute(self, request: Json) -> Json:
        name = request.get("client", "")
        match request["op"]:
            case "connect":
                options: Any = {
                    key: request[key] for key in ["discovery", "gzip", "breaker_threshold"] if key in request
                }
                for key in ["timeout", "attempt_timeout", "breaker_cooldown"]:
                    if duration := seconds(request, f"{key}_ms"):
                        options[key] = duration
                self._recorders[name] = Recorder()
                self._clients[name] = self._connect(request.get("context"), hooks=[self._recorders[name]], **options)
            case "close":
                await done(self._clients.pop(name).close())
            case "events":
                return self._recorders[name].take()
            case "release":
                await done(self._leases[request["lease"]].release())
            case "lost":
                return {"lost": await is_lost(self._leases[request["lease"]], seconds(request, "wait_ms") or 0)}
            case "proclaim":
                await done(lock_of(self._leases, request["lease"]).proclaim(raw(request["value"])))
            case "watch" | "observe" | "subscribe":
                self._watches[request["watch"]] = Feed(await done(open_stream(self._clients[name], request)))
            case "next":
                feed = self._watches[request["watch"]]
                return {"changes": await feed.read(request["count"], seconds(request, "wait_ms"))}
            case "unwatch":
                await self._watches.pop(request["watch"]).close()
            case _:
                return await call(self._clients[name], self._leases, request)
        return {}


def serve_with_threads() -> None:
    runner = Runner(nn.connect)
    with ThreadPoolExecutor(16) as threads:
        for line in sys.stdin:
            threads.submit(run, runner.respond(json.loads(line)))


async def serve_with_tasks() -> None:
    runner = Runner(aio.connect)
    async with asyncio.TaskGroup() as tasks:
        while line := await asyncio.to_thread(sys.stdin.readline):
            tasks.create_task(runner.respond(json.loads(line)))


if __name__ == "__main__":
    if sys.argv[1:] == ["aio"]:
        asyncio.run(serve_with_tasks())
    else:
        serve_with_threads()
