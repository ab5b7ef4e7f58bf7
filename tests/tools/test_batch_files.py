"""Sends `/v1/batch` the files that editors and shells save. It must write the same rows, or explain and write none."""

import json
from collections.abc import Callable

import pytest

from cluster import Cluster

BOM = "\ufeff"
# Line ends and a BOM inside a value are data, and must survive.
VALUES = {"a": "1", "caf\u00e9": "\u00fcber", "lines": " one\r\ntwo\n", "marks": f"{BOM}\u2028\U0001f42b"}

Save = Callable[[str], bytes]

ACCEPTED: dict[str, Save] = {
    "clean": str.encode,
    "no-final-line-end": lambda text: text.rstrip("\n").encode(),
    "bom": lambda text: (BOM + text).encode(),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "cr": lambda text: text.replace("\n", "\r").encode(),
    "utf-16-le": lambda text: (BOM + text.replace("\n", "\r\n")).encode("utf-16-le"),
    "utf-16-be": lambda text: (BOM + text).encode("utf-16-be"),
    "mixed-line-ends": lambda text: text.replace("\n", "\r\n", 2).encode(),
    "empty-lines": lambda text: ("\n" + text.replace("\n", "\n\n \t\n")).encode(),
    "indented": lambda text: text.replace("\n", " \n\t").encode(),
    "bom-crlf-and-empty-lines": lambda text: (BOM + "\r\n" + text.replace("\n", "\r\n\r\n")).encode(),
}

# How the file is saved, the line that the error must name, and a part of the cause.
REFUSED: dict[str, tuple[Save, int, str]] = {
    "windows-1252": (lambda text: text.encode("cp1252", "replace"), 2, "UTF-8"),
    "utf-16-without-bom": (lambda text: text.encode("utf-16-le"), 1, "NUL"),
    "concatenated-with-bom": (lambda text: (2 * (BOM + text)).encode(), 7, "byte order mark"),
    "truncated-after-empty-lines": (lambda text: text.replace("\n", "\r\n\r\n")[:-6].encode(), 11, "EOF"),
}


def clean_file(prefix: str) -> str:
    records: list[object] = [{"key": prefix + key, "value": value} for key, value in VALUES.items()]
    records += [{"key": f"{prefix}deleted", "value": "x"}, {"del": {"key": f"{prefix}deleted"}}]
    return "".join(json.dumps(record, ensure_ascii=False) + "\n" for record in records)


def clean_rows(prefix: str) -> dict[bytes, bytes]:
    return {(prefix + key).encode(): value.encode() for key, value in VALUES.items()}


@pytest.mark.parametrize("form", ACCEPTED)
def test_the_result_is_that_of_a_clean_file(cluster: Cluster, form: str) -> None:
    prefix = f"/{form}/"
    result = cluster.http.request("POST", "/v1/batch", ACCEPTED[form](clean_file(prefix))).json()
    assert result["operations"] == len(VALUES) + 2
    assert cluster.rows(prefix) == clean_rows(prefix)


@pytest.mark.parametrize("form", REFUSED)
def test_the_error_names_the_line_and_the_cause(cluster: Cluster, form: str) -> None:
    (save, line, cause), prefix = REFUSED[form], f"/{form}/"
    problem = cluster.http.request("POST", "/v1/batch", save(clean_file(prefix))).json(400)
    assert (problem["code"], problem["outcome"], problem["line"]) == ("invalid", "nothing_changed", line)
    assert cause in " ".join(problem["because"])
    assert cluster.rows(prefix) == {}
