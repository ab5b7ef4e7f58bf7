"""Translates the requests of the conformance harness into SDK calls. ../conformance/README.md has the protocol."""

import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import nodenomad as nn

Json = dict[str, Any]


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


def transaction_step(client: nn.Client, txn: nn.Transaction, step: Json, first_run: bool) -> Json:
    key = raw(step.get("key", ""))
    match step["op"]:
        case "get":
            row = txn.get(key)
            return {"value": text(row.value) if row else None}
        case "range":
            return {"rows": [row_json(row) for row in txn.range(**bounds(step))]}
        case "put":
            txn.put(key, raw(step["value"]))
        case "delete":
            txn.delete(key)
        case "add":
            row = txn.get(key)
            txn.put(key, str((int(row.value) if row else 0) + int(step["by"])))
        case "interfere":
            if first_run:
                client.put(key, raw(step["value"]))
        case "fail":
            raise RuntimeError("closure failed")
        case other:
            raise ValueError(f"unknown step {other}")
    return {}


def transaction(client: nn.Client, body: list[Json]) -> Json:
    runs = 0

    def closure(txn: nn.Transaction) -> list[Json]:
        nonlocal runs
        runs += 1
        return [transaction_step(client, txn, step, runs == 1) for step in body]

    try:
        return {"results": client.transaction(closure), "runs": runs}
    except (nn.Error, RuntimeError) as error:
        return {"error": error_json(error), "runs": runs}


def call(client: nn.Client, request: Json) -> Json:
    key = raw(request.get("key", ""))
    at = int(request.get("at", 0))
    test = condition(request["if"]) if isinstance(request.get("if"), dict) else None
    match request["op"]:
        case "get":
            return {"row": row_json(client.get(key, at=at, stale=request.get("stale", False)))}
        case "put":
            put = client.put(key, raw(request["value"]), ttl=seconds(request, "ttl_ms"), condition=test)
            return {"done": put.done, "ts": str(put.ts), "current": row_json(put.current)}
        case "delete":
            gone = client.delete(key, condition=test)
            return {"done": gone.done, "ts": str(gone.ts), "existed": gone.existed, "current": row_json(gone.current)}
        case "incr":
            total = client.incr(key, int(request["by"]))
            return {"value": str(total.value), "ts": str(total.ts)}
        case "snapshot":
            return {"at": str(client.snapshot())}
        case "txn":
            txn = client.txn(
                conditions={raw(each["key"]): condition(each) for each in request.get("if", [])},
                then=map(operation, request.get("then", [])),
                otherwise=map(operation, request.get("else", [])),
            )
            results = [{"row": row_json(r.row), "existed": r.existed, "value": str(r.value)} for r in txn.results or ()]
            return {"done": txn.done, "ts": str(txn.ts), "results": results}
        case "transaction":
            return transaction(client, request["body"])
        case "batch":
            with client.batch(**{name: request[name] for name in ["group_size"] if name in request}) as batch:
                for step in request["operations"]:
                    if step["op"] == "put":
                        batch.put(raw(step["key"]), raw(step["value"]), ttl=seconds(step, "ttl_ms"))
                    else:
                        batch.delete(raw(step["key"]))
            return {}
        case "range":
            options = {name: request[name] for name in ["limit", "reverse", "keys_only"] if name in request}
            return {"rows": [row_json(row) for row in client.range(**bounds(request), **options, at=at)]}
        case other:
            raise ValueError(f"unknown op {other}")


class Runner:
    def __init__(self) -> None:
        self._clients: dict[str, nn.Client] = {}
        self._recorders: dict[str, Recorder] = {}
        self._watches: dict[str, nn.Watch] = {}
        self._output = threading.Lock()

    def respond(self, request: Json) -> None:
        try:
            response = self._execute(request)
        except Exception as error:
            response = {"error": error_json(error)}
        with self._output:
            print(json.dumps({"id": request["id"], **response}), flush=True)

    def _execute(self, request: Json) -> Json:
        name = request.get("client", "")
        match request["op"]:
            case "connect":
                options: Any = {key: request[key] for key in ["discovery", "breaker_threshold"] if key in request}
                for key in ["timeout", "attempt_timeout", "breaker_cooldown"]:
                    if duration := seconds(request, f"{key}_ms"):
                        options[key] = duration
                self._recorders[name] = Recorder()
                self._clients[name] = nn.connect(request["context"], hooks=[self._recorders[name]], **options)
            case "close":
                self._clients.pop(name).close()
            case "events":
                return self._recorders[name].take()
            case "watch":
                after = int(request.get("after", 0))
                self._watches[request["watch"]] = self._clients[name].watch(**bounds(request), after=after)
            case "next":
                changes: list[Json] = []
                while len(changes) < request["count"]:
                    event = next(self._watches[request["watch"]])
                    changes += [
                        {"key": text(c.key), "kind": c.kind, "value": text(c.value), "ts": str(event.ts)}
                        for c in event.changes
                    ]
                return {"changes": changes}
            case "unwatch":
                self._watches.pop(request["watch"]).close()
            case _:
                return call(self._clients[name], request)
        return {}


if __name__ == "__main__":
    runner = Runner()
    with ThreadPoolExecutor(16) as threads:
        for line in sys.stdin:
            threads.submit(runner.respond, json.loads(line))
