"""The prefixes over which a scenario can run: each has a class, a schema or a user."""

import json
from collections.abc import Callable
from typing import Any

from .cluster import Cluster
from .patterns import Json


class Keyspace:
    def __init__(self, name: str, definition: Json) -> None:
        self.name = name
        self.definition = definition
        self.user: str = definition.get("user", "admin")
        self._field: str | None = definition.get("wrap_values_in")

    def prefix(self, language: str) -> str:
        return f"{self.name}/{language}/"

    def create(self, cluster: Cluster) -> None:
        if "class" in self.definition:
            cluster.command("class", "set", f"{self.name}/", *self.definition["class"].split())
        if "schema" in self.definition:
            file = cluster.directory / f"{self.name}.json"
            file.write_text(json.dumps({"title": self.name, "x-prefix": f"{self.name}/", **self.definition["schema"]}))
            cluster.command("schema", "apply", str(file))

    def wrap(self, request: Json) -> Any:
        """Turns each value into a document that the schema accepts."""
        return _map_values(request, lambda value: json.dumps({self._field: value})) if self._field else request

    def unwrap(self, response: Json) -> Any:
        def text_of(value: str) -> str:
            # Sums, and the values of a range with `keys_only`, are not documents.
            return str(json.loads(value)[self._field]) if value.startswith("{") else value

        return _map_values(response, text_of) if self._field else response


def _map_values(message: Any, convert: Callable[[str], str]) -> Any:
    match message:
        case dict():
            return {
                name: convert(field) if name == "value" and isinstance(field, str) else _map_values(field, convert)
                for name, field in message.items()
            }
        case list():
            return [_map_values(item, convert) for item in message]
    return message
