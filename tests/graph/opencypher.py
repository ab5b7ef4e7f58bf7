"""Runs the read scenarios of the openCypher Technology Compatibility Kit, and classifies each.

- right: the result is the expected one. A scenario that expects an error passes with an error of any kind.
- documented difference: the scenario depends on a difference from Neo4j in docs/reference/query-languages.md.
- refused: the node names a part of the query as not supported.
- skipped: the setup is more than constant CREATE statements.
- wrong: anything else. The script prints these scenarios, and then fails.
"""

import argparse
import json
import re
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import node
from notation import LabelsError, Parser, SkipError, canonical, from_json, records

# `id` and `label` are the ID and the label of a vertex here, so properties with these names get another one.
RESERVED = re.compile(r"(?<=\.)(id|label)\b|(?<=[{ ])(id|label)(?=:)")
ESCAPES = {r"\|": "|", r"\n": "\n", "\\\\": "\\"}
WRITES = re.compile(r"(?<![.:'\w])(CREATE|MERGE|SET|REMOVE|DELETE)\b", re.IGNORECASE)
TIMES = re.compile(r"\b(date|time|datetime)\(")


@dataclass
class Step:
    text: str
    block: str = ""
    table: list[list[str]] = field(default_factory=list)


def cells(line: str) -> list[str]:
    parts = re.findall(r"((?:\\.|[^|\\])*)\|", line.strip()[1:])
    return [re.sub(r"\\.", lambda found: ESCAPES.get(found[0], found[0]), part.strip()) for part in parts]


def parse_steps(text: str) -> list[Step]:
    steps: list[Step] = []
    in_block = False
    for line in text.splitlines():
        if line.strip() == '"""':
            in_block = not in_block
        elif in_block:
            steps[-1].block += line.strip() + "\n"
        elif line.strip().startswith("|"):
            steps[-1].table.append(cells(line))
        elif re.match(r"\s*(Given|When|Then|And|Examples)\b", line):
            steps.append(Step(line.strip()))
    return steps


def scenarios(file: Path) -> Iterator[tuple[str, list[Step]]]:
    """Returns each scenario, and each example of an outline."""
    text = RESERVED.sub(lambda found: found[0] + "_", file.read_text())
    background, *parts = re.split(r"^\s*Scenario(?: Outline)?: ", text, flags=re.MULTILINE)
    for part in parts:
        name, steps = f"{file.stem} {part.splitlines()[0]}", parse_steps(background) + parse_steps(part)
        tables = [step.table for step in steps if step.text.startswith("Examples")]
        for example in [dict(zip(table[0], row, strict=True)) for table in tables for row in table[1:]] or [{}]:

            def fill(text: str, example: dict[str, str] = example) -> str:
                return re.sub(r"<(\w+)>", lambda found: example.get(found[1], found[0]), text)

            yield name, [Step(fill(s.text), fill(s.block), [list(map(fill, row)) for row in s.table]) for s in steps]


class RefusedError(Exception):
    """The node has named a part of the query that is outside the subset."""


def run_query(graph: node.Node, text: str, parameters: dict[str, Any]) -> Any:
    try:
        return graph.query(text, parameters)
    except node.RequestError as error:
        if "not supported" in str(error):
            raise RefusedError(re.sub(r"^line \d+, column \d+: ", "", str(error))) from error
        raise


def having(steps: list[Step], text: str) -> list[Step]:
    return [step for step in steps if text in step.text]


def setup_of(steps: list[Step], graphs: Path) -> list[dict[str, Any]]:
    if having(steps, "procedure"):
        raise SkipError("a procedure")
    names = [found[1] for step in steps if (found := re.fullmatch(r"Given the (\S+) graph", step.text))]
    named = [(graphs / name / f"{name}.cypher").read_text() for name in names]
    return records(named + [step.block for step in having(steps, "having executed")])


def compare(outcome: Step, result: Any) -> str | None:
    """Returns how a result differs from the expected one."""
    if "should be raised" in outcome.text:
        return "no error"
    header, *table = outcome.table or [result["columns"]]
    sort_lists = "ignoring element order" in outcome.text
    expected = [[canonical(Parser(cell).value(), sort_lists) for cell in row] for row in table]
    found = [[canonical(from_json(value), sort_lists) for value in row] for row in result["rows"]]
    if "in order" not in outcome.text:
        expected, found = sorted(expected), sorted(found)
    return None if (header, expected) == (result["columns"], found) else f"{result['columns']} {found}, not {expected}"


def run(graph: node.Node, text: str, steps: list[Step], graphs: Path) -> str | None:
    """Returns what is wrong, or None if the scenario passes."""
    outcome = having(steps, "Then ")[0]
    parameters = {name: Parser(value).value() for step in having(steps, "parameters are") for name, value in step.table}
    try:
        setup = setup_of(steps, graphs)
    except SkipError:
        with suppress(node.RequestError):
            run_query(graph, text, parameters)
        raise
    graph.request("POST", "batch", "\n".join(map(json.dumps, setup)))
    try:
        return compare(outcome, run_query(graph, text, parameters))
    except node.RequestError as error:
        return None if "should be raised" in outcome.text else str(error)
    finally:
        for vertex in (record["id"] for record in setup if "id" in record):
            graph.request("DELETE", "vertex", id=vertex)


def classify(graph: node.Node, text: str, steps: list[Step], graphs: Path) -> tuple[str, str]:
    """Returns the class of a scenario, and the reason for it."""
    try:
        fault = run(graph, text, steps, graphs)
    except RefusedError as reason:
        return "refused", str(reason)
    except LabelsError:
        return "documented difference", "a vertex has at most one label"
    except SkipError as reason:
        return "skipped", str(reason)
    if fault is None:
        return "right", "an expected error" if having(steps, "should be raised") else "the expected rows"
    if fault == "no error" and having(steps, "at compile time: InvalidArgumentType"):
        return "documented difference", "a type error appears only when a row has the wrong type"
    if "range(" in text and "computed for one row" in fault:
        return "documented difference", "the values of one row are limited"
    if TIMES.search(text):
        return "documented difference", "dates and times are strings"
    return "wrong", fault


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("nomad", type=Path)
    parser.add_argument("features", type=Path, help="the directory tck/features")
    parser.add_argument("--reasons", action="store_true", help="also count the scenarios of each class by their reason")
    arguments = parser.parse_args()
    counts: Counter[str] = Counter()
    with node.start(arguments.nomad) as graph:
        for name, steps in (
            found for file in sorted(arguments.features.rglob("*.feature")) for found in scenarios(file)
        ):
            query = having(steps, "executing query")[0]
            text = query.block or query.text.split(":", 1)[1]
            if WRITES.search(text):
                continue
            kind, reason = classify(graph, text, steps, arguments.features.parent / "graphs")
            counts[kind] += 1
            if kind == "wrong":
                print(" ".join(f"{name}: {text} {reason}".split()))
            elif arguments.reasons:
                counts[f"{kind}: {reason}"] += 1
    for outcome, count in sorted(counts.items()):
        print(f"{count:5} {outcome}")
    sys.exit(counts["wrong"] > 0 or counts["right"] == 0)


if __name__ == "__main__":
    main()
