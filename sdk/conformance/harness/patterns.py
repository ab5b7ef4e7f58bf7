"""Expands the templates of a scenario step, and matches responses against patterns."""

import json
from typing import Any

Json = dict[str, Any]


class ConformanceError(Exception):
    """A step did not behave as its scenario requires."""


def expand(value: Any, prefix: str, saved: Json, index: int | None = None) -> Any:
    """Replaces `~/`, `{i}`, references to saved responses, `$each` and `$repeat`."""
    match value:
        case {"$each": [start, stop, step], "of": items}:
            return [expand(item, prefix, saved, i) for i in range(start, stop, step) for item in items]
        case {"$repeat": [text, count]}:
            return text * count
        case dict():
            return {name: expand(field, prefix, saved, index) for name, field in value.items()}
        case list():
            return [expand(item, prefix, saved, index) for item in value]
        case str() if value.startswith("$"):
            found: Any = saved
            for name in value[1:].split("."):
                found = found[name]
            return found
        case str():
            text = value if index is None else value.replace("{i}", f"{index:05}")
            return text.replace("~/", prefix)
    return value


def mismatch(pattern: Any, actual: Any, path: str = "response") -> str | None:
    """Describes the first difference, or returns `None` if `actual` matches."""
    match pattern:
        case {"$above": bound}:
            matches = type(actual) is type(bound) and int(actual) > int(bound)
        case {"$any": alternatives}:
            matches = any(mismatch(alternative, actual) is None for alternative in alternatives)
        case {"$not": excluded}:
            matches = mismatch(excluded, actual) is not None
        case {"$sorted": elements, "by": field} if isinstance(actual, list):
            return mismatch(elements, sorted(actual, key=lambda item: item[field]), path)
        case {"$contains": text}:
            matches = isinstance(actual, str) and actual != "" and text in actual
        case {"$count": [least, most], "of": element} if isinstance(actual, list):
            count = sum(mismatch(element, item) is None for item in actual)
            if not least <= count <= most:
                return f"{path} has {count} elements like {brief(element)}, not {least} to {most}: {brief(actual)}"
            return None
        case dict() if isinstance(actual, dict):
            fields = (mismatch(field, actual.get(name), f"{path}.{name}") for name, field in pattern.items())
            return next(filter(None, fields), None)
        case list() if isinstance(actual, list):
            items = (mismatch(p, a, f"{path}[{i}]") for i, (p, a) in enumerate(zip(pattern, actual, strict=False)))
            length = f"{path} has {len(actual)} elements, not {len(pattern)}: {brief(actual)}"
            return next(filter(None, items), None if len(pattern) == len(actual) else length)
        case _:
            matches = type(actual) is type(pattern) and actual == pattern
    return None if matches else f"{path} is {brief(actual)}, not {brief(pattern)}"


def brief(value: Any) -> str:
    text = json.dumps(value)
    return text if len(text) <= 600 else f"{text[:600]}..."
