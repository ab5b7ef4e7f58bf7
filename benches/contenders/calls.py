"""Repeats a call of the Python SDK. `calls/main.go` describes the requests and the reports.

python calls.py CONTEXT [--asyncio]
"""

import asyncio
import contextlib
import importlib
import itertools
import json
import secrets
import sys
import time
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

# The SDK has no types here, because it can be that of any revision.
nodenomad: Any = importlib.import_module("nodenomad")
aio: Any = importlib.import_module("nodenomad.aio")

type Json = dict[str, Any]
# A caller's latencies in microseconds, and the result of its last call.
type Record = tuple[list[int], object]


def count(items: Iterable[object]) -> int:
    return sum(1 for _ in items)


def blocking_call(db: Any, request: Json, stack: contextlib.ExitStack) -> Callable[[list[str]], object]:
    value, text, ttl = request["value"].encode(), request["text"], request["ttl_seconds"] or None
    messages = stack.enter_context(db.subscribe(request["keys"][0])) if request["call"] == "publish" else iter(())

    def batch(keys: list[str]) -> None:
        with db.batch() as writes:
            for key in keys:
                writes.put(key, value)

    def update(txn: Any, keys: list[str]) -> None:
        for key in keys:
            txn.get(key)
            txn.put(key, value)

    calls: dict[str, Callable[[list[str]], object]] = {
        "put": lambda keys: db.put(keys[0], value, ttl=ttl),
        "get": lambda keys: len(db.get(keys[0]).value),
        "put-delete": lambda keys: (db.put(keys[0], value), db.delete(keys[0])),
        "cas": lambda keys: db.put(keys[0], value, condition=nodenomad.ValueIs(value)),
        "expire": lambda keys: db.expire(keys[0], ttl),
        "incr": lambda keys: db.incr(keys[0]),
        "get-many": lambda keys: len(db.get_many(keys)),
        "batch": batch,
        "range": lambda keys: count(db.range(prefix=keys[0])),
        "count": lambda keys: db.count(prefix=keys[0]),
        "delete-prefix": lambda keys: db.delete_prefix(keys[0]),
        "txn": lambda keys: db.txn(
            conditions={keys[0]: nodenomad.Exists(True)}, then=[nodenomad.Put(key, value) for key in keys]
        ),
        "update": lambda keys: db.transaction(lambda txn: update(txn, keys)),
        "set-add": lambda keys: db.set(keys[0]).add(secrets.token_hex(12)),
        "set-members": lambda keys: count(db.set(keys[0]).members()),
        "map-put": lambda keys: db.map(keys[0]).put({text: secrets.token_hex(12)}),
        "map-get": lambda keys: len(db.map(keys[0]).get(text)),
        "list-push": lambda keys: db.list(keys[0]).push(value),
        "list-items": lambda keys: count(db.list(keys[0]).items()),
        "query": lambda _: count(db.query(text)),
        "cypher": lambda keys: count(db.graph(keys[0]).query(text)),
        "put-vertex": lambda keys: db.graph(keys[0]).put_vertex(secrets.token_hex(12), {"text": request["value"]}),
        "put-edge": lambda keys: db.graph(keys[0]).put_edge(text, "likes", text),
        "publish": lambda keys: db.publish(keys[0], value) and len(next(messages).data),
        "lock": lambda keys: db.lock(keys[0]).release(),
        "register": lambda keys: db.register(keys[0], value).release(),
        "watch": lambda keys: sum(
            len(event.changes) for event in db.watch(prefix=keys[0], after=int(request["after"]), once=True)
        ),
        "feed": lambda keys: sum(count(batch.changes) for batch in db.follow(keys[0], once=True)),
    }
    return calls[request["call"]]


def asyncio_call(db: Any, request: Json) -> Callable[[list[str]], Awaitable[object]]:
    value = request["value"].encode()

    async def update(txn: Any, key: str) -> None:
        await txn.get(key)
        txn.put(key, value)

    calls: dict[str, Callable[[list[str]], Awaitable[object]]] = {
        "put": lambda keys: db.put(keys[0], value),
        "get": lambda keys: db.get(keys[0]),
        "update": lambda keys: db.transaction(lambda txn: update(txn, keys[0])),
    }
    return calls[request["call"]]


def measure(db: Any, request: Json, loop: asyncio.Runner | None, stack: contextlib.ExitStack) -> Json:
    call: Callable[[list[str]], Any] = asyncio_call(db, request) if loop else blocking_call(db, request, stack)
    callers = request["callers"]
    shares = [itertools.cycle(request["keys"][caller::callers]) for caller in range(callers)]

    def repeat(share: Iterable[list[str]]) -> Record:
        latencies = []
        for keys in share:
            began = time.monotonic()
            result = call(keys)
            latencies.append(round(((ended := time.monotonic()) - began) * 1e6))
            if ended > end:
                break
        return latencies, result

    async def repeat_async(share: Iterable[list[str]]) -> Record:
        latencies = []
        for keys in share:
            began = time.monotonic()
            result = await call(keys)
            latencies.append(round(((ended := time.monotonic()) - began) * 1e6))
            if ended > end:
                break
        return latencies, result

    async def gather() -> list[Record]:
        return await asyncio.gather(*map(repeat_async, shares))

    start, cpu_before = time.monotonic(), time.process_time()
    end = start + request["seconds"]
    if loop:
        records = loop.run(gather())
    else:
        records = list((map if callers == 1 else stack.enter_context(ThreadPoolExecutor(callers)).map)(repeat, shares))
    report: Json = {"seconds": time.monotonic() - start, "cpu_seconds": time.process_time() - cpu_before}
    latencies, last = [latency for own, _ in records for latency in own], records[0][1]
    return report | {"latencies_us": latencies, "in_time": len(latencies) - callers, "received": last if type(last) is int else 0}


def main() -> None:
    loop = asyncio.Runner() if "--asyncio" in sys.argv else None
    db = (aio if loop else nodenomad).connect(sys.argv[1])
    for line in sys.stdin:
        try:
            with contextlib.ExitStack() as stack:
                report = measure(db, json.loads(line), loop, stack)
        except Exception as error:
            report = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(report), flush=True)


if __name__ == "__main__":
    main()
