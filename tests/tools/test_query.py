"""Runs random queries through `nomad query` and through SQLite on the same rows, and compares the results.

SQLite converts between types where NodeNomad yields null, so each comparison is translated into one that checks the
types first. `NODENOMAD_QUERIES` sets the number of queries, and `NODENOMAD_SEED` the seed.
"""

import json
import math
import os
import random
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from cluster import Cluster

QUERIES = int(os.environ.get("NODENOMAD_QUERIES", "150"))
SEED = int(os.environ.get("NODENOMAD_SEED", "1"))
# With the padding, the rows fill several pages of 1 MiB, and `id` has more groups than a page holds.
ROWS = 3000
WORDS = ["", "a", "A", "ab", "abc", "b", "b_c", "10", "9", "Zoë", "it's", "\U0001f42b"]


@dataclass(frozen=True)
class Sql:
    """One piece of a query in both dialects."""

    ours: str
    theirs: str


def same(text: str) -> Sql:
    return Sql(text, text)


def fill(template: str, *parts: Sql, theirs: str | None = None) -> Sql:
    return Sql(
        template.format(*(part.ours for part in parts)), (theirs or template).format(*(part.theirs for part in parts))
    )


def join(parts: list[Sql]) -> Sql:
    return fill(", ".join(["{}"] * len(parts)), *parts)


class Generator:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)

    def document(self, number: int) -> dict[str, Any]:
        choose = self.random.choice
        whole, fraction, word = self.random.randint(-20, 20), self.random.randint(-40, 40) / 4, choose(WORDS)
        fields = {"i": whole, "f": fraction, "s": word, "m": choose([whole, fraction, word]), "o": {"n": whole // 3}}
        kept = {name: choose([value] * 5 + [None]) for name, value in fields.items() if self.random.random() < 0.9}
        return {"id": number, "pad": "x" * 900, **kept}

    def integer(self, depth: int) -> Sql:
        match self.random.randrange(9 if depth else 4):
            case 0:
                return same(f"({self.random.randint(-9, 9)})")
            case 1:
                return Sql("o.n", "n")
            case 2 | 3:
                return same("i")
            case 4:
                return fill("length({})", self.text(depth - 1))
            case 5:
                return fill("coalesce({}, abs({}))", self.integer(depth - 1), self.integer(depth - 1))
            case 6:
                return fill("instr({}, {})", self.text(depth - 1), self.text(0))
            case _:
                operator = self.random.choice("+-*/%")
                return fill(f"({{}} {operator} {{}})", self.integer(depth - 1), self.integer(depth - 1))

    def number(self, depth: int) -> Sql:
        match self.random.randrange(6 if depth else 3):
            case 0:
                return same(self.random.choice(["f", "f", "2.5", "(-0.25)", "3.0"]))
            case 1 | 2:
                return self.integer(depth)
            case 3:
                parts = self.condition(depth - 1), self.number(depth - 1), self.number(depth - 1)
                return fill("CASE WHEN {} THEN {} ELSE {} END", *parts)
            case _:
                return fill(f"({{}} {self.random.choice('+-*')} {{}})", self.number(depth - 1), self.number(depth - 1))

    def text(self, depth: int) -> Sql:
        match self.random.randrange(6 if depth else 3):
            case 0:
                return same("'" + self.random.choice(WORDS).replace("'", "''") + "'")
            case 1 | 2:
                return same("s")
            case 3:
                return fill("({} || {})", self.text(depth - 1), self.random.choice([self.text, self.integer])(0))
            case 4:
                return fill("substr({}, {}, {})", self.text(depth - 1), self.integer(0), self.integer(0))
            case _:
                return fill("nullif(replace({}, 'b', {}), 'a')", self.text(depth - 1), self.text(0))

    def value(self, depth: int) -> Sql:
        kinds: list[Callable[[int], Sql]] = [self.number, self.text, lambda _: same("m")]
        return self.random.choice(kinds)(depth)

    def comparison(self, left: Sql, operator: str, right: Sql) -> Sql:
        guarded = f"CASE WHEN (typeof({{0}}) = 'text') = (typeof({{1}}) = 'text') THEN {{0}} {operator} {{1}} END"
        return fill(f"({{}} {operator} {{}})", left, right, theirs=guarded)

    def condition(self, depth: int) -> Sql:
        negation = self.random.choice(["", "NOT "])
        operator = self.random.choice(["=", "<>", "<", "<=", ">", ">="])
        match self.random.randrange(10 if depth else 7):
            case 0 | 1:
                return self.comparison(self.value(depth), operator, self.value(depth))
            case 2:
                return fill(f"({{}} IS {negation}NULL)", self.value(depth))
            case 3:
                return fill(f"({{}} {negation}IN ({{}}, 2, {{}}))", self.number(depth), self.number(0), self.number(0))
            case 4:
                return fill(f"({{}} {negation}BETWEEN {{}} AND {{}})", *(self.number(0) for _ in range(3)))
            case 5:
                pattern = "".join(self.random.choices("ab%%_", k=self.random.randrange(4)))
                return fill(f"({{}} {negation}LIKE '{pattern}')", self.text(depth))
            case 6:
                return same(f"(key {operator} '/t/{self.random.randrange(ROWS):04}')")
            case _:
                connective = self.random.choice(["AND", "OR"])
                return fill(f"{negation}({{}} {connective} {{}})", self.condition(depth - 1), self.condition(depth - 1))

    def aggregate(self) -> Sql:
        distinct = self.random.choice(["", "", "DISTINCT "])
        match self.random.randrange(4):
            case 0:
                return same("count(*)")
            case 1:
                return fill(f"{self.random.choice(['sum', 'avg'])}({distinct}{{}})", self.number(1))
            case _:
                return fill(f"{self.random.choice(['count', 'min', 'max'])}({distinct}{{}})", self.value(1))

    def query(self) -> tuple[Sql, bool]:
        """Returns a query, and whether its order is defined."""
        draw = self.random.random
        kind = self.random.choice(["rows", "wide", "distinct", "groups", "groups"])
        columns = [self.value(2) for _ in range(self.random.randint(kind != "groups", 2))]
        columns += [same("id")] if draw() < 0.2 else []
        clauses = fill(" WHERE {}", self.condition(2)) if draw() < 0.7 else same("")
        if kind == "groups":
            if columns:
                clauses = fill("{} GROUP BY " + ", ".join(str(n + 1) for n in range(len(columns))), clauses)
                if draw() < 0.3:
                    clauses = fill("{} HAVING {}", clauses, self.comparison(self.aggregate(), ">", same("1")))
            columns += [self.aggregate() for _ in range(self.random.randint(1, 3))]
        elif kind == "wide":
            columns += [same("key"), same("pad")]
        elif draw() < 0.5:
            columns.append(self.condition(1))
        is_ordered = draw() < 0.6
        if is_ordered:
            directions = ["", " DESC", " NULLS LAST", " DESC NULLS FIRST"]
            order = self.random.sample(range(len(columns)), len(columns))
            clauses = fill("{} ORDER BY " + ", ".join(f"c{n}{self.random.choice(directions)}" for n in order), clauses)
            if draw() < 0.5:
                limit, offset = self.random.choice([0, 1, 10, 1500]), self.random.choice([0, 0, 3, 1100])
                clauses = fill(f"{{}} LIMIT {limit} OFFSET {offset}", clauses)
        named = join([fill(f"{{}} AS c{n}", column) for n, column in enumerate(columns)])
        select = "SELECT DISTINCT" if kind == "distinct" else "SELECT"
        return fill(select + " {} FROM '/t/'{}", named, clauses, theirs=select + " {} FROM t{}"), is_ordered


@pytest.fixture(scope="module")
def cluster(nomad: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with ExitStack() as cleanup:
        yield Cluster(nomad, tmp_path_factory.mktemp("cluster"), cleanup, "--split-at=/t/1000", "--split-at=/t/2500")


@pytest.fixture(scope="module")
def sqlite(cluster: Cluster) -> sqlite3.Connection:
    generator = Generator(SEED)
    rows = [(f"/t/{n:04}", json.dumps(generator.document(n)) if n % 97 else "not JSON") for n in range(ROWS)]
    lines = (json.dumps({"key": key, "value": value}) for key, value in [*rows, ("/t", "{}"), ("/t0", "{}")])
    cluster.command("kv", "batch", stdin="\n".join(lines))

    database = sqlite3.connect(":memory:")
    database.execute("PRAGMA case_sensitive_like = ON")
    database.execute("CREATE TABLE stored (key, value)")
    database.executemany("INSERT INTO stored VALUES (?, ?)", rows)
    paths = {"id": "id", "pad": "pad", "i": "i", "f": "f", "s": "s", "m": "m", "n": "o.n"}
    fields = (
        f"iif(json_valid(value), json_extract(value, '$.{path}'), NULL) AS {name}" for name, path in paths.items()
    )
    database.execute(f"CREATE TABLE t AS SELECT key, {', '.join(fields)} FROM stored")
    return database


def sort_key(row: list[Any]) -> list[tuple[int, Any]]:
    return [(0, 0) if value is None else (2 if isinstance(value, str) else 1, value) for value in row]


def is_close(ours: Any, theirs: Any) -> bool:
    """Python's `True` equals SQLite's 1. SQLite rounds an average in another way."""
    if isinstance(ours, float) and isinstance(theirs, float):
        return math.isclose(ours, theirs, rel_tol=1e-12)
    return bool(ours == theirs)


def test_random_queries_agree_with_sqlite(cluster: Cluster, sqlite: sqlite3.Connection) -> None:
    generator, large = Generator(SEED), 0
    for _ in range(QUERIES):
        query, is_ordered = generator.query()
        result = json.loads(cluster.command("query", "-", "-o", "json", stdin=query.ours))
        ours = [list(row.values()) for row in result["rows"]]
        theirs = [list(row) for row in sqlite.execute(query.theirs)]
        if not is_ordered:
            ours, theirs = sorted(ours, key=sort_key), sorted(theirs, key=sort_key)
        assert len(ours) == len(theirs), query
        for our_row, their_row in zip(ours, theirs, strict=True):
            assert all(map(is_close, our_row, their_row, strict=True)), (our_row, their_row, query)
        large += len(ours) > 1024
    assert large > QUERIES // 20, "too few results were larger than a page"
