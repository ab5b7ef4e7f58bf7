"""The input of a feature, and the functions that load its data."""

import base64
import hashlib
import itertools
import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from suite.turn import Turn

ROW_BYTES = 100
CITIES = 10
CUSTOMERS = 4
# The coordinates of the members of a geospatial index form a grid with this spacing, about a kilometer.
GRID_DEGREES = 0.01


def text(size: int, seed: int = 0) -> str:
    """Text that hardly compresses."""
    return base64.b64encode(hashlib.shake_128(b"%d" % seed).digest(size), b"xy").decode()[:size]


def json_lines(items: Iterable[object]) -> str:
    return "".join(json.dumps(item) + "\n" for item in items)


def row(number: int) -> dict[str, object]:
    return {"id": number, "customer": number % CUSTOMERS, "city": f"city {number % CITIES}", "note": text(40, number)}


def csv_lines(rows: int) -> Iterator[str]:
    yield ",".join(row(0)) + "\n"
    yield from (",".join(map(str, row(number).values())) + "\n" for number in range(rows))


@dataclass(frozen=True)
class Input:
    size: int
    # A name without punctuation, for the prefix and for objects such as schemas.
    name: str
    # An unused path for a file or a backup.
    path: str = ""
    # The result of the loader, such as a timestamp or the ID of a job.
    marker: int = 0

    @property
    def prefix(self) -> str:
        return f"/{self.name}/"

    @property
    def key(self) -> str:
        return f"{self.prefix}{0:07}"

    @property
    def keys(self) -> list[str]:
        return [f"{self.prefix}{number:07}" for number in range(self.size)]

    @property
    def value(self) -> str:
        return text(self.size)

    @property
    def schema(self) -> dict[str, object]:
        properties = {"id": {"type": "integer"}, "customer": {"type": "integer"}}
        return {
            "title": self.name,
            "x-prefix": self.prefix,
            "properties": properties,
            "x-indexes": [{"fields": ["customer", "id"]}],
        }

    def graph_lines(self) -> str:
        """A binary tree from `v0`, whose vertices also have an edge to `v0`."""
        vertices = ({"id": f"v{number}", "label": "item", "age": number % 80} for number in range(self.size))
        children = ({"from": f"v{(number - 1) // 2}", "type": "child", "to": f"v{number}"} for number in range(1, self.size))
        roots = ({"from": f"v{number}", "type": "root", "to": "v0"} for number in range(1, self.size))
        return json_lines(itertools.chain(vertices, children, roots))


type Loader = Callable[[Turn, Input], int | None]


def value(turn: Turn, i: Input) -> None:
    turn.system.store([(i.key, i.value)])


def table(turn: Turn, i: Input) -> None:
    turn.system.store((key, json.dumps(row(number))) for number, key in enumerate(i.keys))


def indexed_table(turn: Turn, i: Input) -> None:
    table(turn, i)
    turn.nomad.run("schema", "apply", "-", stdin=json.dumps(i.schema))


def backlog(turn: Turn, i: Input) -> int:
    start = turn.system.now()
    table(turn, i)
    return start


def feed(turn: Turn, i: Input) -> None:
    turn.nomad.run("feed", "create", i.name, "--prefix", i.prefix)
    table(turn, i)


def overwritten_table(turn: Turn, i: Input) -> int:
    table(turn, i)
    before = turn.system.now()
    turn.system.store((key, "wrong") for key in i.keys)
    return before


def deleted_table(turn: Turn, i: Input) -> int:
    table(turn, i)
    return int(turn.nomad.run("kv", "del", "--prefix", i.prefix)["job"])


def backup(turn: Turn, i: Input) -> None:
    table(turn, i)
    turn.nomad.run("backup", "now", i.path, "--prefix", i.prefix)


def only_table(turn: Turn, i: Input) -> None:
    turn.system.redis([["FLUSHALL"]])
    table(turn, i)


def rdb_file(turn: Turn, i: Input) -> None:
    only_table(turn, i)
    turn.nomad.run("redis", "export", i.path)
    turn.system.redis([["FLUSHALL"]])


def empty_graph(turn: Turn, i: Input) -> None:
    turn.nomad.run("graph", "create", "--graph", i.prefix)


def graph(turn: Turn, i: Input) -> None:
    empty_graph(turn, i)
    turn.nomad.run("graph", "import", "--graph", i.prefix, "-", stdin=i.graph_lines())


def in_class(*options: str) -> Loader:
    def load(turn: Turn, i: Input) -> None:
        turn.nomad.run("class", "set", i.prefix, *options)
        value(turn, i)

    return load


def member(number: int) -> str:
    """The load program's numbers have the same width."""
    return f"m{number:012}"


# The command that adds to each type of collection, and its arguments for one element.
ELEMENTS: dict[str, tuple[str, Callable[[int], Sequence[object]]]] = {
    "set": ("SADD", lambda number: [member(number)]),
    "hash": ("HSET", lambda number: [member(number), text(ROW_BYTES, number)]),
    "list": ("RPUSH", lambda number: [text(ROW_BYTES, number)]),
    "zset": ("ZADD", lambda number: [number * 2654435761 % 10**12, member(number)]),
    "geo": ("GEOADD", lambda number: [number % 100 * GRID_DEGREES, number // 100 % 8000 * GRID_DEGREES, member(number)]),
    "hyperloglog": ("PFADD", lambda number: [member(number)]),
}


def fill(kind: str, key: str, size: int) -> Iterator[Sequence[object]]:
    """The Redis commands that create a collection."""
    for numbers in itertools.batched(range(size), 500):
        if kind == "stream":
            yield from [["MULTI"], *(["XADD", key, "*", "field", text(ROW_BYTES, number)] for number in numbers), ["EXEC"]]
        else:
            command, arguments = ELEMENTS[kind]
            yield [command, key, *itertools.chain(*map(arguments, numbers))]
    if kind == "stream":
        yield ["XGROUP", "CREATE", key, "group", "$"]


def collection(kind: str) -> Loader:
    def load(turn: Turn, i: Input) -> None:
        turn.system.redis(fill(kind, i.key, i.size))

    return load
