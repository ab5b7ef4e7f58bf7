"""Adjusts the requests of schemathesis. A valid value stays valid, and an invalid one is left as it is."""

import itertools
import os
from typing import Any

import schemathesis

TIMEOUT = "Nomad-Timeout-Ms"
TIMEOUT_MIN_MS = 30_000
OWN_NAMES = os.environ["SCHEMA_OWN_NAMES"].split()
STREAMS = ("/v1/changes", "/v1/feeds/follow", "/v1/lock/observe")
KEY_PATHS = ("/v1/kv", "/v1/collections", "/v1/browse/key")
SERIAL = itertools.count()
GRAPH_ELEMENTS = {"id": "alice", "from": "alice", "type": "knows", "to": "bob"}
GRAPH_QUERIES = {
    "/v1/graph/query": "MATCH (a)-[e]->(b) RETURN a, e, b.id",
    "/v1/graphql": "{ vertices { nodes { id out { edges { to properties } } } } }",
}
# OpenAPI cannot say that two query parameters exclude each other.
EXCLUSIVE = [
    *((name, f"{name}_b64") for name in ("key", "prefix", "start", "end")),
    *((prefix, bound) for prefix in ("prefix", "prefix_b64") for bound in ("start", "start_b64", "end", "end_b64")),
    ("node", "shard"),
]

schemathesis.serializer.alias("application/x-ndjson", "text/plain")


@schemathesis.deserializer("application/octet-stream")
def raw_value(_context: schemathesis.DeserializationContext, response: schemathesis.Response) -> str:
    return response.content.decode("latin-1")


@schemathesis.hook
def before_call(_context: schemathesis.HookContext, case: schemathesis.Case[Any], _options: dict[str, Any]) -> None:
    if case.meta is not None and case.meta.generation.mode.is_positive:
        choose_parameters(case)
        choose_headers(case)
        choose_graph(case)
    # A request that runs out of time correctly fails with 503 or 504, which would count as a server error.
    timeout = str(case.headers.get(TIMEOUT, ""))
    if timeout.isascii() and timeout.isdigit() and 0 < int(timeout) < TIMEOUT_MIN_MS:
        case.headers[TIMEOUT] = str(TIMEOUT_MIN_MS)
    # A stream that follows the changes never ends.
    if case.path in STREAMS and case.query.get("follow") in (None, True, "true", [], ["true"], [True]):
        case.query["follow"] = "false"
    # schemathesis repeats its names, and would wait for the locks that it holds itself.
    if case.path == "/v1/lock/acquire" and isinstance(case.body, dict):
        wait = case.body.get("wait_ms")
        if isinstance(wait, int | float) and 1 < wait < 2**64 and wait == int(wait):
            case.body["wait_ms"] = 1
    # schemathesis reuses the names in responses, so it would remove its own user, roles or token.
    if case.method != "GET":
        for parameter, value in case.path_parameters.items():
            if value in OWN_NAMES:
                case.path_parameters[parameter] = "ann"


def choose_parameters(case: schemathesis.Case[Any]) -> None:
    """Resolves conflicts between the parameters of a valid request, so that it reaches the code behind the parser."""
    for pair in EXCLUSIVE:
        if all(name in case.query for name in pair):
            del case.query[pair[len(str(case.query)) % 2]]
    if case.path in KEY_PATHS and case.method != "POST" and not {"key", "key_b64"} & case.query.keys():
        case.query["key"] = "/greeting"


def choose_graph(case: schemathesis.Case[Any]) -> None:
    """Names the graph that schema.py has created. A random name would end every request with 400 or 404."""
    if case.path == "/v1/graphql":
        case.query["schema"] = "graph"
    elif case.path.startswith("/v1/graph"):
        case.query["graph"] = "/graph/"
        # A vertex that is deleted keeps its random ID, so that the other requests still find theirs.
        if (case.method, case.path) != ("DELETE", "/v1/graph/vertex"):
            for members in (case.query, case.body if isinstance(case.body, dict) else {}):
                members.update({name: value for name, value in GRAPH_ELEMENTS.items() if name in members})

    # Random text is never a valid query, so half of the requests get one.
    if case.path in GRAPH_QUERIES and isinstance(case.body, dict) and len(str(case.body)) % 2:
        case.body["query"] = GRAPH_QUERIES[case.path]


def choose_headers(case: schemathesis.Case[Any]) -> None:
    # schemathesis repeats its idempotency keys, so most writes would end with 422.
    if "Idempotency-Key" in case.headers:
        case.headers["Idempotency-Key"] = f"{next(SERIAL)}:{case.headers['Idempotency-Key']}"[:255]
    # schemathesis 4.32 offers an empty ETag of a setting as valid, although the pattern forbids it.
    if case.headers.get("If-Match") == "":
        case.headers["If-Match"] = "*"
