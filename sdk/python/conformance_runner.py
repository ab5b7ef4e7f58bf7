"""Translates the requests of the conformance harness into SDK calls. ../conformance/README.md has the protocol.

With the argument `aio`, the runner uses the asyncio client. The same coroutines drive the synchronous client, in
threads and without ever suspending.
"""

import asyncio
import inspect
import json
import sys
import threading
from collections.abc import AsyncIterator, Awaitable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

import nodenomad as nn
from nodenomad import aio
from nodenomad._threads import run

Json = dict[str, Any]
Client = nn.Client | aio.Client
T = TypeVar("T")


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


async def done(result: Awaitable[T] | T) -> T:
    return await result if inspect.isawaitable(result) else result


def raw(text: str) -> bytes:
    return text.encode("latin-1")


def text(data: bytes) -> str:
    return data.decode("latin-1")


def seconds(request: Json, name: str) -> float | None:
    return request[name] / 1000 if name in request else None


def bounds(request: Json) -> Json:
    return {name: raw(key) for name, key in request["range"].items()}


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
            return nn.Put(key, raw(step["value"]), seconds(step, "ttl_ms"))
        case "delete":
            return nn.Delete(key)
        case _:
            return nn.Incr(key, int(step["by"]))


def row_json(row: nn.Row | None) -> Json | None:
    if row is None:
        return None
    expiry = str(row.expires_at_ms or 0)
    return {"key": text(row.key), "value": text(row.value), "ts": str(row.ts), "expires_at_ms": expiry}


def error_json(error: Exception) -> Json:
    if isinstance(error, nn.Error):
        return {
            "code": error.code,
            "outcome": error.outcome,
            "message": str(error),
            "request_id": error.request_id or None,
        }
    return {"message": repr(error)}


async def transaction_step(client: Client, txn: nn.Transaction | aio.Transaction, step: Json, first_run: bool) -> Json:
    key = raw(step.get("key", ""))
    match step["op"]:
        case "get":
            row = await done(txn.get(key))
            return {"value": text(row.value) if row else None}
        case "range":
            return {"rows": [row_json(row) for row in await done(txn.range(**bounds(step)))]}
        case "put":
            txn.put(key, raw(step["value"]))
        case "delete":
            txn.delete(key)
        case "add":
            row = await done(txn.get(key))
            txn.put(key, str((int(row.value) if row else 0) + int(step["by"])))
        case "interfere":
            if first_run:
                await done(client.put(key, raw(step["value"])))
        case "fail":
            raise RuntimeError("closure failed")
        case other:
            raise ValueError(f"unknown step {other}")
    return {}


async def transaction(client: Client, body: list[Json]) -> Json:
    runs = 0

    async def closure(txn: nn.Transaction | aio.Transaction) -> list[Json]:
        nonlocal runs
        runs += 1
        return [await transaction_step(client, txn, step, runs == 1) for step in body]

    try:
        if isinstance(client, aio.Client):
            return {"results": await client.transaction(closure), "runs": runs}
        return {"results": client.transaction(lambda txn: run(closure(txn))), "runs": runs}
    except (nn.Error, RuntimeError) as error:
        return {"error": error_json(error), "runs": runs}


async def call(client: Client, request: Json) -> Json:
    key = raw(request.get("key", ""))
    at = int(request.get("at", 0))
    test = condition(request["if"]) if isinstance(request.get("if"), dict) else None
    match request["op"]:
        case "get":
            return {"row": row_json(await done(client.get(key, at=at, stale=request.get("stale", False))))}
        case "put":
            put = await done(client.put(key, raw(request["value"]), ttl=seconds(request, "ttl_ms"), condition=test))
            return {"done": put.done, "ts": str(put.ts), "current": row_json(put.current)}
        case "delete":
            gone = await done(client.delete(key, condition=test))
            return {"done": gone.done, "ts": str(gone.ts), "existed": gone.existed, "current": row_json(gone.current)}
        case "incr":
            total = await done(client.incr(key, int(request["by"])))
            return {"value": str(total.value), "ts": str(total.ts)}
        case "snapshot":
            return {"at": str(await done(client.snapshot()))}
        case "txn":
            txn = await done(
                client.txn(
                    conditions={raw(each["key"]): condition(each) for each in request.get("if", [])},
                    then=map(operation, request.get("then", [])),
                    otherwise=map(operation, request.get("else", [])),
                )
            )
            results = [{"row": row_json(r.row), "existed": r.existed, "value": str(r.value)} for r in txn.results or ()]
            return {"done": txn.done, "ts": str(txn.ts), "results": results}
        case "transaction":
            return await transaction(client, request["body"])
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
            rows = client.range(**bounds(request), **options, at=at)
            if isinstance(rows, AsyncIterator):
                return {"rows": [row_json(row) async for row in rows]}
            return {"rows": [row_json(row) for row in rows]}
        case other:
            raise ValueError(f"unknown op {other}")


class Runner:
    def __init__(self, kind: type[Client]) -> None:
        self._kind = kind
        self._clients: dict[str, Client] = {}
        self._recorders: dict[str, Recorder] = {}
        self._watches: dict[str, nn.Watch | aio.Watch] = {}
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
                options: Any = {key: request[key] for key in ["discovery", "breaker_threshold"] if key in request}
                for key in ["timeout", "attempt_timeout", "breaker_cooldown"]:
                    if duration := seconds(request, f"{key}_ms"):
                        options[key] = duration
                self._recorders[name] = Recorder()
                self._clients[name] = self._kind(request["context"], hooks=[self._recorders[name]], **options)
            case "close":
                await done(self._clients.pop(name).close())
            case "events":
                return self._recorders[name].take()
            case "watch":
                after = int(request.get("after", 0))
                watch = self._clients[name].watch(**bounds(request), after=after)
                self._watches[request["watch"]] = await watch if isinstance(watch, aio.Watch) else watch
            case "next":
                watch = self._watches[request["watch"]]
                changes: list[Json] = []
                while len(changes) < request["count"]:
                    event = await anext(watch) if isinstance(watch, aio.Watch) else next(watch)
                    changes += [
                        {"key": text(c.key), "kind": c.kind, "value": text(c.value), "ts": str(event.ts)}
                        for c in event.changes
                    ]
                return {"changes": changes}
            case "unwatch":
                await done(self._watches.pop(request["watch"]).close())
            case _:
                return await call(self._clients[name], request)
        return {}


def serve_with_threads() -> None:
    runner = Runner(nn.Client)
    with ThreadPoolExecutor(16) as threads:
        for line in sys.stdin:
            threads.submit(run, runner.respond(json.loads(line)))


async def serve_with_tasks() -> None:
    runner = Runner(aio.Client)
    async with asyncio.TaskGroup() as tasks:
        while line := await asyncio.to_thread(sys.stdin.readline):
            tasks.create_task(runner.respond(json.loads(line)))


if __name__ == "__main__":
    if sys.argv[1:] == ["aio"]:
        asyncio.run(serve_with_tasks())
    else:
        serve_with_threads()
