"""Runs the scenarios of the openCypher Technology Compatibility Kit that the subset covers.

A scenario is refused if the node names a part of its query as not supported. Any other scenario is skipped if its setup
is more than constant CREATE statements. A scenario that expects an error passes with an error of any kind.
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
from notation import Parser, SkipError, canonical, from_json, records

# `id` and `label` are the ID and the label of a vertex here, so properties with these names get another one.
RESERVED = re.compile(r"(?<=\.)(id|label)\b|(?<=[{ ])(id|label)(?=:)")
ESCAPES = {r"\|": "|", r"\n": "\n", "\\\\": "\\"}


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


def run(graph: node.Node, steps: list[Step]) -> str | None:
    """Returns what is wrong, or None if the scenario passes."""

    def having(text: str) -> list[Step]:
        return [step for step in steps if text in step.text]

    query, outcome = having("executing query")[0], having("Then ")[0]
    text = query.block or query.text.split(":", 1)[1]
    parameters = {name: Parser(value).value() for step in having("parameters are") for name, value in step.table}
    try:
        if having("procedure") or not having("empty graph") + having("any graph"):
            raise SkipError("a procedure or a named graph")
        setup = records([step.block for step in having("having executed")])
    except SkipError:
        with suppress(node.RequestError):
            run_query(graph, text, parameters)
        raise
    graph.request("POST", "batch", "\n".join(map(json.dumps, setup)))
    try:
        result = run_query(graph, text, parameters)
    except node.RequestError as error:
        return None if "should be raised" in outcome.text else f"{text}{error}"
    finally:
        for vertex in (record["id"] for record in setup if "id" in record):
            graph.request("DELETE", "vertex", id=vertex)
    if "should be raised" in outcome.text:
        return f"{text}no error"
    header, *table = outcome.table or [result["columns"]]
    sort_lists = "ignoring element order" in outcome.text
    expected = [[canonical(Parser(cell).value(), sort_lists) for cell in row] for row in table]
    found = [[canonical(from_json(value), sort_lists) for value in row] for row in result["rows"]]
    if "in order" not in outcome.text:
        expected, found = sorted(expected), sorted(found)
    return (
        None
        if (header, expected) == (result["columns"], found)
        else f"{text}{result['columns']} {found}, not {expected}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("nomad", type=Path)
    parser.add_argument("features", type=Path, help="the directory tck/features")
    parser.add_argument("--refusals", action="store_true", help="count the refused scenarios by their error message")
    arguments = parser.parse_args()
    counts: Counter[str] = Counter()
    with node.start(arguments.nomad) as graph:
        for name, steps in (
            found for file in sorted(arguments.features.rglob("*.feature")) for found in scenarios(file)
        ):
            try:
                fault = run(graph, steps)
            except SkipError as reason:
                counts[f"skipped: {reason}"] += 1
                continue
            except RefusedError as reason:
                counts[f"refused: {reason}" if arguments.refusals else "refused by name"] += 1
                continue
            counts["failed" if fault else "passed"] += 1
            if not fault and any("should be raised" in step.text for step in steps):
                counts["passed, of which with an expected error"] += 1
            if fault:
                print(f"{name}: {' '.join(fault.split())}")
    for outcome, count in sorted(counts.items()):
        print(f"{count:5} {outcome}")
    sys.exit(counts["failed"] > 0 or counts["passed"] == 0)


if __name__ == "__main__":
    main()
