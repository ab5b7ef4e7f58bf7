"""Parses the notation in which the openCypher scenarios write values, and their CREATE statements."""

import ast
import re
from dataclasses import dataclass, field
from typing import Any

TOKEN = re.compile(
    r"""\s*(?://.*\n\s*)*('(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|`[^`]*`|-?\d*\.?\d+(?:[eE][-+]?\d+)?|\w+|\S)"""
)
CONSTANTS = {"null": None, "true": True, "false": False}


class SkipError(Exception):
    """The scenario needs something outside the subset."""


class LabelsError(SkipError):
    """The scenario needs a vertex with several labels."""


@dataclass
class Item:
    """A vertex or an edge. `kind` is its label or type."""

    is_edge: bool
    kind: str | None
    properties: dict[str, Any]
    variable: str | None = field(default=None, compare=False)


@dataclass
class Path:
    vertices: list[Item]
    # Each edge, and whether it points from left to right.
    edges: list[tuple[Item, bool]]


class Parser:
    def __init__(self, text: str) -> None:
        self.tokens: list[str] = [*TOKEN.findall(text), ""]

    def take(self) -> str:
        if not self.tokens[0]:
            raise SkipError("a setup or value that is not constant")
        return self.tokens.pop(0)

    def accept(self, token: str) -> bool:
        return self.tokens[0].upper() == token and self.take() != ""

    def expect(self, token: str) -> None:
        if not self.accept(token):
            raise SkipError("a setup or value that is not constant")

    def value(self) -> Any:
        if self.tokens[0] == "(" or self.tokens[:2] == ["[", ":"]:
            return self.item()
        token = self.take()
        if token == "<":
            path = self.path()
            self.expect(">")
            return path
        if token == "[":
            items = []
            while not self.accept("]"):
                items.append(self.value())
                self.accept(",")
            return items
        if token == "{":
            members = {}
            while not self.accept("}"):
                name = self.take().strip("`")
                self.expect(":")
                members[name] = self.value()
                self.accept(",")
            return members
        try:
            return (
                CONSTANTS[token.lower()] if token.lower() in CONSTANTS else ast.literal_eval(token.replace("\n", r"\n"))
            )
        except (ValueError, SyntaxError) as error:
            raise SkipError("a setup or value that is not constant") from error

    def item(self) -> Item:
        is_edge = self.accept("[")
        if not is_edge:
            self.expect("(")
        variable = self.take() if self.tokens[0].isidentifier() else None
        kind = self.take().strip("`") if self.accept(":") else None
        if self.tokens[0] == ":":
            raise LabelsError
        properties = self.value() if self.tokens[0] == "{" else {}
        self.expect("]" if is_edge else ")")
        return Item(is_edge, kind, properties, variable)

    def path(self) -> Path:
        path = Path([self.item()], [])
        while self.tokens[0] in ("<", "-"):
            is_forward = not self.accept("<")
            self.expect("-")
            path.edges.append((self.item(), is_forward))
            self.expect("-")
            if is_forward:
                self.expect(">")
            path.vertices.append(self.item())
        return path


def records(statements: list[str]) -> list[dict[str, Any]]:
    """Translates CREATE statements into the records of an import."""
    found: list[dict[str, Any]] = []
    for statement in statements:
        parser = Parser(statement)
        ids: dict[str | None, str] = {}
        while parser.accept("CREATE") or parser.accept(","):
            path, ends = parser.path(), []
            for vertex in path.vertices:
                if vertex.variable is None or vertex.variable not in ids:
                    ids[vertex.variable] = f"{len(found):04}"
                    found.append({"id": ids[vertex.variable], "label": vertex.kind, "properties": vertex.properties})
                ends.append(ids[vertex.variable])
            for (edge, is_forward), left, right in zip(path.edges, ends, ends[1:], strict=False):
                start, end = (left, right) if is_forward else (right, left)
                found.append(
                    {"from": start, "type": edge.kind, "to": end, "rank": len(found), "properties": edge.properties}
                )
        if parser.tokens[0] not in ("", ";"):
            raise SkipError("a setup or value that is not constant")
    return found


def from_json(value: Any) -> Any:
    """Converts a value in a query's result."""
    match value:
        case {"vertices": vertices, "edges": edges}:
            steps = [(from_json(edge), edge["from"] == at["id"]) for edge, at in zip(edges, vertices, strict=False)]
            return Path(from_json(vertices), steps)
        case {"from": _, "type": kind, "properties": properties}:
            return Item(True, kind, properties)
        case {"id": _, "properties": properties}:
            return Item(False, value.get("label"), properties)
        case dict():
            return {name: from_json(member) for name, member in value.items()}
        case list():
            return [from_json(item) for item in value]
    return value


def canonical(value: Any, sort_lists: bool) -> str:
    """A text that is equal for equal values. It tells 1 from 1.0 and from true, as Python's equality does not."""
    match value:
        case Item():
            return f"{'edge' if value.is_edge else 'vertex'}:{value.kind}{canonical(value.properties, sort_lists)}"
        case Path():
            return f"<{canonical(value.vertices, False)}{canonical([list(step) for step in value.edges], False)}>"
        case dict():
            return "{" + ", ".join(f"{name}: {canonical(value[name], sort_lists)}" for name in sorted(value)) + "}"
        case list():
            items = [canonical(item, sort_lists) for item in value]
            return "[" + ", ".join(sorted(items) if sort_lists else items) + "]"
        case float():
            return repr(value + 0.0)
    return repr(value)
