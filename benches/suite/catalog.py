"""The group `features`: one caller uses each feature through each of its interfaces, with two sizes of input.

A feature is a function that yields one action for each interface. REST, gRPC and Redis go to the leader. The features run
in the order of this file. Those that leave background work or history behind, such as views and feeds, come last.
"""

import dataclasses
import functools
import itertools
import json
from collections.abc import Callable, Iterator, Sequence

from suite import inputs
from suite.actions import CHOICE, NOISE, Action, Command, cli, grpc, native, redis, rest, sdks
from suite.inputs import Input, Loader, collection, json_lines, member, text
from suite.report import Scaling
from suite.systems import Shape
from suite.turn import Case, Turn

type Actions = Iterator[Action]
type Feature = Callable[[Input], Actions]

CASES: list[Case] = []
ROW = text(inputs.ROW_BYTES)
TTL_SECONDS = 3600
BENCH_VALUE_BYTES_MIN = 16
BOTH = ("etcd", "redis")
NDJSON = "Accept: application/x-ndjson"
BYTES, KEYS, ROWS = Scaling(1000, "B"), Scaling(10, "keys"), Scaling(100, "rows")
TRANSACTION, ELEMENTS, VERTICES = Scaling(1, "keys"), Scaling(100, "elements"), Scaling(30, "vertices")
NO_INPUT = Scaling(0, "")
# The features that cover a whole database use another cluster.
SEPARATE = Shape(nodes=1)

serial_numbers = itertools.count()


def constant(scaling: Scaling) -> Scaling:
    return dataclasses.replace(scaling, is_constant=True)


def feature(
    name: str,
    scaling: Scaling,
    load: Loader | None = None,
    *,
    shares: str = "",
    once: bool = False,
    peers: Sequence[str] = ("redis",),
    shape: Shape = Shape(),
) -> Callable[[Feature], Feature]:
    """Adds a case for each interface. etcd is a peer of the Go SDK, and Redis of the Redis gateway.

    Features that only read can name the data that they `share`. With `once`, each turn is one operation on new data.
    """

    def run(actions: Feature, interface: str, turn: Turn) -> None:
        identifier = f"{(shares or name).replace('-', '_')}_{turn.size}" + (f"_{next(serial_numbers)}" if once else "")
        i = Input(turn.size, identifier, str(turn.folder / identifier))
        if load:
            i = dataclasses.replace(i, marker=turn.load_once(identifier, lambda: load(turn, i)) or 0)
        if once:
            turn.seconds = 0
        next(action for action in actions(i) if action.interface == interface).run(turn)

    def add(actions: Feature) -> Feature:
        for action in actions(Input(1, "example")):
            own = [peer for peer in peers if action.interface == {"etcd": "go", "redis": "redis"}[peer]]
            CASES.append(
                Case(
                    f"features/{name}/{action.interface}", functools.partial(run, actions, action.interface), own, shape, scaling
                )
            )
        return actions

    return add


def redis_feature(name: str, scaling: Scaling, load: Loader | None, commands: Callable[[Input], Sequence[Command]]) -> None:
    """A feature that only the Redis gateway has. The caller waits for the reply of each command."""
    feature(name, scaling, load)(lambda i: iter([redis(*([command] for command in commands(i)), choices=i.size)]))


def bench(workload: str, i: Input, *flags: object) -> Action:
    return native(workload, "--prefix", f"{i.prefix}bench/", *flags)


def one_value(i: Input) -> list[object]:
    return ["--keys", 1, "--value-bytes", max(i.size, BENCH_VALUE_BYTES_MIN)]


def put_message(i: Input, **fields: object) -> tuple[str, dict[str, object]]:
    return "Kv.Put", {"key": i.key.encode(), "value": i.value.encode(), **fields}


def put_operations(i: Input) -> list[object]:
    return [{"key": key.encode(), "put": {"value": ROW.encode()}} for key in i.keys]


def range_of(i: Input) -> dict[str, object]:
    return {"range": {"prefix": i.prefix.encode()}}


# Single keys


@feature("put", BYTES, peers=BOTH)
def put(i: Input) -> Actions:
    yield cli("kv", "put", i.key, "-", stdin=i.value)
    yield bench("put", i, *one_value(i))
    yield rest((f"PUT /v1/kv?key={i.key}", i.value))
    yield grpc(put_message(i))
    yield from sdks("put", i.key, value=i.value)
    yield redis([["SET", i.key, i.value]])


@feature("get", BYTES, inputs.value, peers=BOTH)
def get(i: Input) -> Actions:
    yield cli("kv", "get", i.key)
    yield bench("get", i, *one_value(i))
    yield rest(f"GET /v1/kv?key={i.key}")
    yield grpc(("Kv.Get", {"key": i.key.encode()}))
    yield from sdks("get", i.key)
    yield redis([["GET", i.key]])


@feature("put-delete", BYTES, peers=BOTH)
def put_delete(i: Input) -> Actions:
    yield rest((f"PUT /v1/kv?key={i.key}", i.value), f"DELETE /v1/kv?key={i.key}")
    yield grpc(put_message(i), ("Kv.Delete", {"key": i.key.encode()}))
    yield from sdks("put-delete", i.key, value=i.value)
    yield redis([["SET", i.key, i.value]], [["DEL", i.key]])


feature("delete", constant(BYTES), inputs.value, once=True)(lambda i: iter([cli("kv", "del", i.key)]))


@feature("put-ttl", BYTES)
def put_ttl(i: Input) -> Actions:
    yield cli("kv", "put", i.key, "-", "--ttl", f"{TTL_SECONDS}s", stdin=i.value)
    yield rest((f"PUT /v1/kv?key={i.key}&ttl_ms={TTL_SECONDS * 1000}", i.value))
    yield grpc(put_message(i, ttl_ms=TTL_SECONDS * 1000))
    yield from sdks("put", i.key, value=i.value, ttl_seconds=TTL_SECONDS)
    yield redis([["SET", i.key, i.value, "EX", TTL_SECONDS]])


@feature("put-idempotent", BYTES)
def put_idempotent(i: Input) -> Actions:
    yield rest((f"PUT /v1/kv?key={i.key}", i.value), header=f"Idempotency-Key: {NOISE}")


@feature("expire", constant(BYTES), inputs.value)
def expire(i: Input) -> Actions:
    yield rest(("POST /v1/kv/expire", {"key": i.key, "ttl_ms": TTL_SECONDS * 1000}))
    yield grpc(("Kv.Expire", {"key": i.key.encode(), "ttl_ms": TTL_SECONDS * 1000}))
    yield from sdks("expire", i.key, ttl_seconds=TTL_SECONDS)
    yield redis([["EXPIRE", i.key, TTL_SECONDS]])


@feature("conditional-put", BYTES, inputs.value, peers=BOTH)
def conditional_put(i: Input) -> Actions:
    yield cli("kv", "cas", i.key, "--", i.value, i.value)
    yield bench("cas", i, *one_value(i))
    yield rest((f"PUT /v1/kv?key={i.key}", i.value), header="If-Match: *")
    yield grpc(put_message(i, condition={"value": i.value.encode()}))
    yield from sdks("cas", i.key, value=i.value)
    yield redis([["SET", i.key, i.value, "XX"]])


@feature("counter", NO_INPUT)
def counter(i: Input) -> Actions:
    yield cli("kv", "incr", i.key)
    yield bench("incr", i, "--keys", 1)
    yield rest(("POST /v1/kv/incr", {"key": i.key}))
    yield grpc(("Kv.Incr", {"key": i.key.encode(), "by": 1}))
    yield from sdks("incr", i.key)
    yield redis([["INCR", i.key]])


redis_feature("string-range", constant(BYTES), inputs.value, lambda i: [["SETRANGE", i.key, 0, NOISE], ["GETRANGE", i.key, 0, 9]])
redis_feature("bit-count", BYTES, inputs.value, lambda i: [["BITCOUNT", i.key]])

feature("memory-put", BYTES, inputs.in_class("ephemeral", "ttl=1h"), peers=())(put)
feature("memory-get", BYTES, inputs.in_class("ephemeral", "ttl=1h"), peers=())(get)
feature("session-get", BYTES, inputs.in_class("session"), peers=())(get)
feature("available-put", BYTES, inputs.in_class("persistent", "writes=available"), peers=())(put)

# Several keys


@feature("get-many", KEYS, inputs.table, shares="table", peers=BOTH)
def get_many(i: Input) -> Actions:
    yield rest(("POST /v1/kv/get", {"keys": i.keys}))
    yield grpc(("Kv.GetMany", {"keys": [key.encode() for key in i.keys]}))
    yield from sdks("get-many", *i.keys)
    yield redis([["MGET", *i.keys]])


@feature("batch", KEYS, peers=BOTH)
def batch(i: Input) -> Actions:
    lines = json_lines({"key": key, "value": ROW} for key in i.keys)
    yield cli("kv", "batch", stdin=lines)
    yield rest(("POST /v1/batch", lines))
    yield grpc(("Kv.Batch", {"operations": put_operations(i)}))
    yield from sdks("batch", *i.keys, value=ROW)
    yield redis([["SET", key, ROW] for key in i.keys])


@feature("range", ROWS, inputs.table, shares="table", peers=("etcd",))
def scan(i: Input) -> Actions:
    yield cli("range", "--prefix", i.prefix)
    yield rest(f"GET /v1/range?prefix={i.prefix}", header=NDJSON)
    yield grpc(("Kv.Range", range_of(i)))
    yield from sdks("range", i.prefix)


@feature("random-range", KEYS)
def random_range(i: Input) -> Actions:
    yield bench("scan", i, "--keys", 10 * i.size, "--scan-length", i.size, "--value-bytes", len(ROW))


@feature("count", ROWS, inputs.table, shares="table", peers=BOTH)
def count(i: Input) -> Actions:
    yield cli("kv", "del", "--prefix", i.prefix, "--dry-run")
    yield rest(f"GET /v1/kv/count?prefix={i.prefix}")
    yield grpc(("Kv.Count", range_of(i)))
    yield from sdks("count", i.prefix)


@feature("list-keys", Scaling(10, "rows"), inputs.table, shares="table", peers=())
def list_keys(i: Input) -> Actions:
    yield cli("kv", "ls", i.prefix)
    yield rest(f"GET /v1/browse/keys?prefix={i.prefix}&limit={i.size}")
    yield redis([["KEYS", f"{i.prefix}*"]])


feature("disk-usage", ROWS, inputs.table, shares="table")(lambda i: iter([cli("kv", "du", i.prefix)]))

# Transactions


@feature("transaction", TRANSACTION, inputs.table, peers=BOTH)
def transaction(i: Input) -> Actions:
    """Tests one key and writes all keys, in one request."""
    yield cli("txn", "run", "-", stdin=f"if exists {i.key} then\n" + "".join(f"put {key} '{ROW}'\n" for key in i.keys) + "end")
    puts = [{"put": {"key": key, "value": ROW}} for key in i.keys]
    yield rest(("POST /v1/txn", {"if": [{"key": i.key, "exists": True}], "then": puts}))
    yield grpc(("Kv.Txn", {"conditions": [{"key": i.key.encode(), "condition": {"exists": True}}], "then": put_operations(i)}))
    yield from sdks("txn", *i.keys, value=ROW)
    yield redis([["MULTI"], ["EXISTS", i.key], *(["SET", key, ROW] for key in i.keys), ["EXEC"]])


@feature("read-modify-write", TRANSACTION, inputs.table, peers=BOTH)
def read_modify_write(i: Input) -> Actions:
    """Reads each key with a separate call."""
    yield cli("txn", "run", "-", stdin="".join(f"get {key}; put {key} '{ROW}'\n" for key in i.keys))
    yield from sdks("update", *i.keys, value=ROW)
    yield redis(
        [["WATCH", *i.keys]], *([["GET", key]] for key in i.keys), [["MULTI"], *(["SET", key, ROW] for key in i.keys), ["EXEC"]]
    )


@feature("addition", TRANSACTION)
def addition(i: Input) -> Actions:
    yield cli("txn", "run", "-", stdin="".join(f"add {key} 1 min 0\n" for key in i.keys))
    yield rest(("POST /v1/txn", {"then": [{"incr": {"key": key, "min": 0}} for key in i.keys]}))
    yield grpc(("Kv.Txn", {"then": [{"key": key.encode(), "add": {"by": 1, "min": 0}} for key in i.keys]}))


feature("transfer", NO_INPUT)(lambda i: iter([bench("bank", i, "--keys", 100)]))
SCRIPT = "for _, key in ipairs(KEYS) do redis.call('incr', key) end"
redis_feature("script", KEYS, None, lambda i: [["EVAL", SCRIPT, i.size, *i.keys]])

# Collections


def update_collection(i: Input, operation: str, element: dict[str, str]) -> Actions:
    yield rest(("POST /v1/collections", {"key": i.key, "operation": operation, "elements": [element]}))
    elements = [{"value" if name == "value" else "name": part.encode() for name, part in element.items()}]
    yield grpc(
        (
            "Collections.Update",
            {"key": i.key.encode(), "operation": f"COLLECTION_OPERATION_{operation.upper()}", "elements": elements},
        )
    )


@feature("set-add", constant(ELEMENTS), collection("set"))
def set_add(i: Input) -> Actions:
    yield from update_collection(i, "set_add", {"member": NOISE})
    yield from sdks("set-add", i.key)
    yield redis([["SADD", i.key, NOISE]])


@feature("set-members", ELEMENTS, collection("set"))
def set_members(i: Input) -> Actions:
    yield cli("set", "ls", i.key)
    yield from sdks("set-members", i.key)
    yield redis([["SMEMBERS", i.key]])


@feature("map-put", constant(ELEMENTS), collection("hash"))
def map_put(i: Input) -> Actions:
    yield from update_collection(i, "map_put", {"field": member(0), "value": NOISE})
    yield from sdks("map-put", i.key, text=member(0))
    yield redis([["HSET", i.key, member(0), NOISE]])


@feature("map-get", constant(ELEMENTS), collection("hash"), shares="hash")
def map_get(i: Input) -> Actions:
    yield rest(f"GET /v1/collections?key={i.key}&field={member(0)}")
    yield grpc(("Collections.Read", {"key": i.key.encode(), "type": "COLLECTION_TYPE_MAP", "name": member(0).encode()}))
    yield from sdks("map-get", i.key, text=member(0))
    yield redis([["HGET", i.key, member(0)]])


@feature("map-fields", ELEMENTS, collection("hash"), shares="hash")
def map_fields(i: Input) -> Actions:
    yield cli("map", "ls", i.key)
    yield redis([["HGETALL", i.key]])


@feature("list-push", constant(ELEMENTS), collection("list"))
def list_push(i: Input) -> Actions:
    yield cli("list", "push", i.key, "--", ROW)
    yield from update_collection(i, "list_push", {"value": ROW})
    yield from sdks("list-push", i.key, value=ROW)
    yield redis([["RPUSH", i.key, ROW]])


@feature("list-items", ELEMENTS, collection("list"))
def list_items(i: Input) -> Actions:
    yield cli("list", "ls", i.key)
    yield from sdks("list-items", i.key)
    yield redis([["LRANGE", i.key, 0, -1]])


ANY_MEMBER = f"m{CHOICE}"
# The type of the collection, whether the cost should be independent of its size, and the commands. KEY stands for its key.
COLLECTION_COMMANDS = {
    "set-contains": ("set", True, f"SISMEMBER KEY {ANY_MEMBER}"),
    "set-pop": ("set", True, f"SADD KEY {NOISE}; SPOP KEY"),
    "set-intersect": ("set", False, "SINTERSTORE KEY.result KEY KEY"),
    "map-expire": ("hash", True, f"HEXPIRE KEY {TTL_SECONDS} FIELDS 1 {ANY_MEMBER}"),
    "map-scan": ("hash", True, "HSCAN KEY 0 COUNT 10"),
    "map-copy": ("hash", False, "COPY KEY KEY.copy REPLACE"),
    "map-rename": ("hash", True, "RENAME KEY KEY.new; RENAME KEY.new KEY"),
    "map-dump": ("hash", False, "DUMP KEY"),
    "list-queue": ("list", True, f"RPUSH KEY {ROW}; BLPOP KEY 1"),
    "list-trim": ("list", True, f"RPUSH KEY {ROW}; LTRIM KEY 1 -1"),
    "list-remove": ("list", False, "RPUSH KEY last; LREM KEY 1 last"),
    "list-sort": ("list", False, "SORT KEY ALPHA"),
    "zset-add": ("zset", True, f"ZADD KEY {NOISE} {ANY_MEMBER}"),
    "zset-rank": ("zset", True, f"ZRANK KEY {ANY_MEMBER}"),
    "zset-page": ("zset", True, f"ZRANGEBYSCORE KEY {NOISE} +inf LIMIT 0 10"),
    "zset-pop": ("zset", True, f"ZADD KEY {NOISE} {NOISE}; ZPOPMIN KEY"),
    "zset-members": ("zset", False, "ZRANGE KEY 0 -1 WITHSCORES"),
    "zset-union": ("zset", False, "ZUNIONSTORE KEY.result 2 KEY KEY"),
    "stream-add": ("stream", True, f"XADD KEY * field {ROW}"),
    "stream-group": ("stream", True, f"XADD KEY * field {ROW}; XREADGROUP GROUP group worker STREAMS KEY >"),
    "stream-entries": ("stream", False, "XRANGE KEY - +"),
    "geo-search": ("geo", True, "GEOSEARCH KEY FROMLONLAT 0 0 BYRADIUS 3 km"),
    "hyperloglog": ("hyperloglog", True, f"PFADD KEY {NOISE}; PFCOUNT KEY"),
}


def parse_commands(commands: str, i: Input) -> list[Command]:
    return [command.replace("KEY", i.key).split() for command in commands.split("; ")]


for name, (kind, is_constant, commands) in COLLECTION_COMMANDS.items():
    redis_feature(
        name, constant(ELEMENTS) if is_constant else ELEMENTS, collection(kind), functools.partial(parse_commands, commands)
    )

# Coordination


@feature("publish", BYTES)
def publish(i: Input) -> Actions:
    """Ends when a subscriber has the message."""
    yield rest(f"GET /v1/subscribe?channel={i.key}", (f"POST /v1/publish?channel={i.key}", i.value), subscribes=True)
    message = {"channel": i.key.encode(), "message": i.value.encode()}
    yield grpc(("PubSub.Subscribe", {"channels": [i.key.encode()]}), ("PubSub.Publish", message), subscribes=True)
    yield from sdks("publish", i.key, value=i.value)
    yield redis([["SUBSCRIBE", i.key]], [["PUBLISH", i.key, i.value]], subscribes=True)


@feature("lock", NO_INPUT, peers=BOTH)
def lock(i: Input) -> Actions:
    yield cli("lock", i.name, "--", "true")
    holder = {"name": i.name, "holder": "benchmark 7f3a9c2e41d0b865"}
    yield rest(("POST /v1/lock/acquire", holder), ("POST /v1/lock/release", holder))
    message = {**holder, "name": i.name.encode()}
    yield grpc(("Coordination.AcquireLock", {**message, "ttl_ms": 15_000}), ("Coordination.ReleaseLock", message))
    yield from sdks("lock", i.name)


@feature("registration", Scaling(10, "B"))
def registration(i: Input) -> Actions:
    body = {"key": i.key, "value": i.value}
    yield rest(("POST /v1/registration/register", body), ("POST /v1/registration/deregister", body))
    message = {name: part.encode() for name, part in body.items()}
    yield grpc(("Coordination.Register", {**message, "ttl_ms": 15_000}), ("Coordination.Deregister", message))
    yield from sdks("register", i.key, value=i.value)


# Queries and schemas


def sql(query: str, i: Input) -> Actions:
    query = query.format(f"'{i.prefix}'")
    yield cli("query", query)
    yield rest(("POST /v1/query", {"query": query}))
    yield grpc(("Kv.Query", {"query": query}))
    yield from sdks("query", i.prefix, text=query)


GROUPS = "SELECT city, count(*) AS orders, sum(id) AS total FROM {} WHERE customer > 0 GROUP BY city"
LATEST = "SELECT id, note FROM {} WHERE customer = 1 ORDER BY id DESC LIMIT 20"
feature("sql-rows", ROWS, inputs.table, shares="table")(functools.partial(sql, "SELECT id, city, note FROM {}"))
feature("sql-groups", ROWS, inputs.table, shares="table")(functools.partial(sql, GROUPS))
feature("sql-top", ROWS, inputs.table, shares="table")(functools.partial(sql, LATEST))
feature("sql-index", constant(ROWS), inputs.indexed_table, shares="indexed")(functools.partial(sql, LATEST))


@feature("csv-export", ROWS, inputs.table, shares="table")
def csv_export(i: Input) -> Actions:
    yield cli("query", f"SELECT key, value.* FROM '{i.prefix}'", "-ocsv")


@feature("graphql", constant(ROWS), inputs.indexed_table, shares="indexed")
def graphql(i: Input) -> Actions:
    yield rest((f"POST /v1/graphql?schema={i.name}", {"query": "{ rows(first: 20) { nodes { key id customer } } }"}))


@feature("schema-check", ROWS, inputs.indexed_table, shares="indexed")
def schema_check(i: Input) -> Actions:
    yield cli("schema", "check", i.name)
    yield rest(f"POST /v1/schemas/{i.name}/check")


@feature("indexed-put", constant(ROWS), inputs.indexed_table, peers=())
def indexed_put(i: Input) -> Actions:
    """Changes an indexed field. An SDK would repeat one value, which leaves the index as it is."""
    changing = f'{{"customer": 1, "id": 1{NOISE}}}'
    yield rest((f"PUT /v1/kv?key={i.key}", changing))
    yield grpc(("Kv.Put", {"key": i.key.encode(), "value": changing.encode()}))
    yield redis([["SET", i.key, changing]])


@feature("index-build", ROWS, inputs.table, once=True)
def index_build(i: Input) -> Actions:
    yield cli("schema", "apply", "-", stdin=json.dumps(i.schema))


@feature("schema-migrate", Scaling(30, "rows"), inputs.indexed_table, once=True)
def schema_migrate(i: Input) -> Actions:
    yield cli("schema", "migrate", i.name, "--set", "customer = customer + 1")


# Graphs


def cypher(query: str, i: Input) -> Actions:
    yield cli("graph", "query", "--graph", i.prefix, query)
    yield rest((f"POST /v1/graph/query?graph={i.prefix}", {"query": query}))
    yield grpc(("Kv.Query", {"graph": i.prefix, "query": query}))
    yield from sdks("cypher", i.prefix, text=query)


reads_graph = functools.partial(feature, load=inputs.graph, shares="graph")
reads_graph("cypher-hops", constant(VERTICES))(functools.partial(cypher, "MATCH ({id: 'v0'})-[:child*1..3]->(b) RETURN b.id"))
reads_graph("cypher-scan", VERTICES)(functools.partial(cypher, "MATCH (a)-[:child]->(b) WHERE a.age > 5 RETURN count(b) AS n"))


@reads_graph("graph-vertex", constant(VERTICES))
def graph_vertex(i: Input) -> Actions:
    yield cli("graph", "vertex", "get", "--graph", i.prefix, "v0")
    yield rest(f"GET /v1/graph/vertex?graph={i.prefix}&id=v0")


@reads_graph("graph-neighbors", VERTICES)
def graph_neighbors(i: Input) -> Actions:
    yield cli("graph", "neighbors", "--graph", i.prefix, "v0", "root", "--in")
    yield rest(
        (f"POST /v1/graph/neighbors?graph={i.prefix}", {"id": "v0", "types": ["root"], "direction": "in", "limit": i.size})
    )


@reads_graph("graph-path", VERTICES)
def graph_path(i: Input) -> Actions:
    last = f"v{i.size - 1}"
    yield cli("graph", "path", "--graph", i.prefix, "v0", last, "child", "--max", 30)
    yield rest((f"POST /v1/graph/path?graph={i.prefix}", {"from": "v0", "to": last, "types": ["child"], "max": 30}))


reads_graph("graph-traverse", VERTICES)(
    lambda i: iter([cli("graph", "traverse", "--graph", i.prefix, "v0", "child", "--depth", 30)])
)
reads_graph("graph-export", VERTICES)(lambda i: iter([cli("graph", "export", "--graph", i.prefix)]))
reads_graph("graph-check", VERTICES)(lambda i: iter([cli("graph", "check", "--graph", i.prefix)]))


@feature("graph-put-vertex", BYTES, inputs.empty_graph)
def graph_put_vertex(i: Input) -> Actions:
    yield cli("graph", "vertex", "put", "--graph", i.prefix, "v0", f"text={i.value}")
    yield rest((f"PUT /v1/graph/vertex?graph={i.prefix}&id={NOISE}", {"properties": {"text": i.value}}))
    yield grpc(
        ("Kv.GraphWrite", {"graph": i.prefix, "put_vertex": {"id": NOISE, "properties_json": json.dumps({"text": i.value})}})
    )
    yield from sdks("put-vertex", i.prefix, value=i.value)


@feature("graph-put-edge", constant(VERTICES), inputs.graph)
def graph_put_edge(i: Input) -> Actions:
    yield cli("graph", "edge", "put", "--graph", i.prefix, "v0", "likes", "v0")
    yield rest((f"PUT /v1/graph/edge?graph={i.prefix}&from=v0&type=likes&to=v0", {}))
    yield grpc(("Kv.GraphWrite", {"graph": i.prefix, "put_edge": {"id": {"source": "v0", "edge_type": "likes", "target": "v0"}}}))
    yield from sdks("put-edge", i.prefix, text="v0")


@feature("graph-import", VERTICES, inputs.empty_graph, once=True)
def graph_import(i: Input) -> Actions:
    yield cli("graph", "import", "--graph", i.prefix, "-", stdin=i.graph_lines())
    yield rest((f"POST /v1/graph/batch?graph={i.prefix}", i.graph_lines()))


feature("graph-drop", VERTICES, inputs.graph, once=True)(lambda i: iter([cli("graph", "drop", "--graph", i.prefix)]))

# Bulk changes


@feature("delete-prefix", Scaling(30, "rows"), inputs.table, once=True, peers=BOTH)
def delete_prefix(i: Input) -> Actions:
    yield cli("kv", "del", "--prefix", i.prefix)
    yield rest(("POST /v1/kv/delete-prefix", {"prefix": i.prefix}))
    yield grpc(("Kv.DeletePrefix", {"prefix": i.prefix.encode()}))
    yield from sdks("delete-prefix", i.prefix)


# The loader, the cluster, and the arguments of each command that changes or copies a whole table.
TABLE_COMMANDS: dict[str, tuple[Loader, Shape, Callable[[Input], Command]]] = {
    "undo": (inputs.deleted_table, Shape(), lambda i: ["job", "undo", i.marker]),
    "backup": (inputs.table, Shape(), lambda i: ["backup", "now", i.path, "--prefix", i.prefix]),
    "restore": (inputs.backup, Shape(), lambda i: ["restore", i.path, "--prefix", i.prefix, "--as", f"/restored{i.prefix}"]),
    "restore-history": (
        inputs.overwritten_table,
        Shape(),
        lambda i: ["restore", "--from=history", "--prefix", i.prefix, "--at", i.marker],
    ),
    "complete-export": (inputs.only_table, SEPARATE, lambda i: ["range", "--complete", "-ojsonl"]),
    "rdb-export": (inputs.only_table, SEPARATE, lambda i: ["redis", "export", i.path]),
    "rdb-import": (inputs.rdb_file, SEPARATE, lambda i: ["redis", "import", i.path]),
}


def table_command(args: Callable[[Input], Command], i: Input) -> Actions:
    yield cli(*args(i))


for name, (loader, shape, args) in TABLE_COMMANDS.items():
    feature(name, ROWS, loader, once=True, shape=shape)(functools.partial(table_command, args))
feature("flush", ROWS, inputs.only_table, once=True, shape=SEPARATE, peers=())(lambda _: iter([redis([["FLUSHDB"]])]))


@feature("import", ROWS, once=True)
def table_import(i: Input) -> Actions:
    yield cli("kv", "import", "-", "--prefix", i.prefix, "--key", "id", stdin="".join(inputs.csv_lines(i.size)))


# Changes


feature("watch-put", BYTES)(lambda i: iter([bench("watch", i, *one_value(i))]))


@feature("watch-backlog", ROWS, inputs.backlog, peers=BOTH)
def watch_backlog(i: Input) -> Actions:
    yield cli("kv", "watch", "--prefix", i.prefix, "--from", i.marker, "--limit", i.size)
    yield rest(f"GET /v1/changes?prefix={i.prefix}&from={i.marker}&follow=false")
    yield grpc(("Kv.Changes", {**range_of(i), "after": str(i.marker), "once": True}))
    yield from sdks("watch", i.prefix, after=i.marker, choices=i.size)


@feature("view", ROWS, inputs.table, once=True)
def view(i: Input) -> Actions:
    yield cli("view", "create", i.name, GROUPS.format(f"'{i.prefix}'"), "--into", f"/view{i.prefix}")


@feature("feed", ROWS, inputs.feed)
def feed(i: Input) -> Actions:
    """Reads the pending changes without advancing the feed."""
    yield cli("feed", "follow", i.name, "--peek", "--limit", i.size)
    yield rest(f"GET /v1/feeds/follow?name={i.name}&follow=false")
    yield grpc(("Kv.FollowFeed", {"name": i.name, "once": True}))
    yield from sdks("feed", i.name)
