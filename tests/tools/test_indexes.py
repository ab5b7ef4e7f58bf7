"""Runs random queries over REST on rows with indexes and on a copy without them, and compares both with SQLite.

`NODENOMAD_QUERIES` sets the number of queries, and `NODENOMAD_SEED` the seed.
"""

import json
import random
import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from cluster import Cluster
from test_query import QUERIES, SEED, Sql, fill, same

ROWS = 3000
# An index sorts only the first 256 bytes of a text.
LONG = "a" * 256
WORDS = ["", "a", "ab", "abc", "b", "B", "Zoë", LONG, LONG + "a", LONG + "b"]
FIELDS = ["tenant", "word", "mixed", "address.zip", "price"]
SCHEMA = {
    "title": "indexed",
    "x-prefix": "/indexed/",
    "properties": {
        "n": {},
        "tenant": {},
        "word": {},
        "mixed": {},
        "address": {},
        "tags": {"type": "array"},
        "price": {"type": ["number", "null"], "x-index": True},
    },
    "x-indexes": [
        {"fields": ["tenant", "n"], "unique": True},
        {"fields": ["tenant", "mixed"]},
        {"fields": ["word", "price"]},
        {"fields": ["mixed"]},
        {"fields": ["address.zip"]},
        {"fields": ["tags", "word"]},
    ],
}


class Generator:
    def __init__(self) -> None:
        self.random = random.Random(SEED)

    def value(self, field: str) -> Any:
        whole, fraction, word = self.random.randrange(8), self.random.randrange(80) / 4, self.random.choice(WORDS)
        values: dict[str, Any] = {"tenant": whole, "word": word, "address.zip": whole, "price": fraction}
        return values.get(field, self.random.choice([whole, fraction, word]))

    def document(self, number: int) -> dict[str, Any]:
        fields = {name: self.random.choice([self.value(name)] * 9 + [None]) for name in FIELDS}
        fields["address"] = {"zip": fields.pop("address.zip")}
        fields["tags"] = [self.value("tags") for _ in range(self.random.randrange(4))]
        return {"n": number, **{name: value for name, value in fields.items() if self.random.random() < 0.9}}

    def literal(self, field: str) -> str:
        value = self.value(field)
        return f"'{value}'" if isinstance(value, str) else str(value)

    def comparison(self, field: str, operator: str, literal: str) -> Sql:
        """Values of different types are not comparable, whereas SQLite puts numbers before text."""
        theirs = f"({{0}} {operator} {literal} AND (typeof({{0}}) = 'text') = (typeof({literal}) = 'text'))"
        return fill(f"{{0}} {operator} {literal}", column(field), theirs=theirs)

    def condition(self, depth: int) -> Sql:
        field = self.random.choice(FIELDS)
        match self.random.randrange(10 if depth else 7):
            case 0 | 1:
                return self.comparison(field, "=", self.literal(field))
            case 2:
                return self.comparison(field, self.random.choice(["<", "<=", ">", ">="]), self.literal(field))
            case 3:
                return fill(f"{{}} IN ({self.literal(field)}, {self.literal(field)})", column(field))
            case 4:
                start = self.random.choice(WORDS)
                theirs = f"(typeof({{0}}) = 'text' AND {{0}} GLOB '{start}*')"
                return fill(f"{{0}} LIKE '{start}%'", column(field), theirs=theirs)
            case 5:
                item = self.literal("tags")
                return Sql(f"{item} IN tags", f"{item} IN (SELECT atom FROM json_each(document, '$.tags'))")
            case 6:
                return fill("{} IS NULL", column(field))
            case _:
                operator = self.random.choice(["AND", "AND", "OR"])
                return fill(f"({{}} {operator} {{}})", self.condition(depth - 1), self.condition(depth - 1))

    def clauses(self) -> Sql:
        choose = self.random.choice
        condition = choose([same("TRUE"), self.comparison("tenant", "=", "3"), self.condition(2), self.condition(2)])
        order = [
            fill("{}" + choose(["", " DESC", " DESC", " NULLS LAST", " DESC NULLS FIRST"]), column(field))
            for field in self.random.sample(FIELDS, choose([1, 1, 2]))
        ]
        window = f"LIMIT {choose([1, 20, 20, 300, 2000])} OFFSET {choose([0, 0, 25])}"
        terms = ", ".join(["{}"] * len(order))
        # The key breaks ties, and the keys are in the order of `n`.
        theirs = f"WHERE {{}} ORDER BY {terms}, json_extract(document, '$.n') {window}"
        return fill(f"WHERE {{}} ORDER BY {terms} {window}", condition, *order, theirs=theirs)


def column(field: str) -> Sql:
    return Sql(field, f"json_extract(document, '$.{field}')")


@pytest.fixture(scope="module")
def cluster(nomad: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with ExitStack() as cleanup:
        yield Cluster(nomad, tmp_path_factory.mktemp("cluster"), cleanup, "--split-at=/indexed/01500")


def query(cluster: Cluster, text: str) -> Any:
    client = cluster.http.with_headers({"Content-Type": "application/json"})
    return client.request("POST", "/v1/query", json.dumps({"query": text}).encode()).json()["rows"]


def test_indexes_do_not_change_results(cluster: Cluster) -> None:
    generator = Generator()
    documents = [json.dumps(generator.document(number)) for number in range(ROWS)]
    for prefix in ("/indexed/", "/plain/"):
        puts = (json.dumps({"key": f"{prefix}{n:05}", "value": value}) for n, value in enumerate(documents))
        cluster.command("kv", "batch", stdin="\n".join(puts))

    with closing(sqlite3.connect(":memory:")) as database, ThreadPoolExecutor(1) as pool:
        database.execute("CREATE TABLE documents (document)")
        database.executemany("INSERT INTO documents VALUES (?)", [(document,) for document in documents])

        def compare() -> bool:
            """Returns whether an index was used."""
            clauses = generator.clauses()
            theirs = database.execute(f"SELECT json_extract(document, '$.n') FROM documents {clauses.theirs}")
            expected = [list(row) for row in theirs]
            plain = query(cluster, f"SELECT n FROM '/plain/' {clauses.ours}")
            assert plain == expected, f"without indexes: {clauses.ours}"
            indexed = query(cluster, f"SELECT n FROM '/indexed/' {clauses.ours}")
            assert indexed == expected, f"with indexes: {clauses.ours}"
            return bool(query(cluster, f"EXPLAIN SELECT n FROM '/indexed/' {clauses.ours}")[0][0] == "lookup")

        build = pool.submit(cluster.command, "schema", "apply", "-", stdin=json.dumps(SCHEMA))
        while not build.done():
            compare()
        build.result()
        assert sum(compare() for _ in range(QUERIES)) > QUERIES // 3
    cluster.command("schema", "check", "indexed")
