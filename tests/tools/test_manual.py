"""Runs the `curl` and `grpcurl` examples of the manual, and compares its error codes with the API's."""

import json
import re
import subprocess
from dataclasses import dataclass
from typing import Any

import pytest

import manual
from cluster import Cluster
from launcher import TIMEOUT

TOOL = re.compile(r"(?:^|[|(;&] *)(?:grp)?curl ", re.MULTILINE)
# Its request needs the Compose cluster, so tests/deploy/test_compose.py runs it.
COMPOSE_PAGE = manual.ROOT / "docs/deploy/compose.md"

# The functions make an error status fatal, and record the arguments and the output of each call. They refuse an example
# that would reach anything but the test's node.
PRELUDE = r"""
set -euo pipefail
shopt -s nullglob inherit_errexit
record() {
    [[ $* =~ (localhost|127\.0\.0\.1):$PORT ]] || { echo "not a request to the node: $*" >&2; return 1; }
    local earlier=(*.call)
    echo "$*" >"${#earlier[@]}.call"
    command "$@" | tee "${#earlier[@]}.output" || { echo "failed: $*"; cat "${#earlier[@]}.output"; return 1; } >&2
}
curl() { record curl --silent --show-error --fail-with-body "$@"; }
grpcurl() { record grpcurl "$@"; }
"""


@dataclass(frozen=True)
class Transcript:
    script: str
    # The command line and the output of each call, in order.
    calls: list[tuple[str, str]]

    def outputs(self, part: str) -> list[str]:
        found = [output for command, output in self.calls if part in command]
        assert found, f"no example contains {part}"
        return found

    def json(self, part: str) -> Any:
        return json.loads(self.outputs(part)[0])


def examples() -> str:
    """The blocks of the HTTP page, which build on each other, and then the requests of all other pages."""
    pages = [page for page in manual.pages() if page not in (manual.HTTP_PAGE, COMPOSE_PAGE)]
    others = [block for page in pages for block in manual.code_blocks(page)]
    lines = [line.removeprefix("$ ") for block in others for line in block.replace("\\\n", " ").splitlines()]
    return "\n".join([*manual.code_blocks(manual.HTTP_PAGE, "sh"), *filter(TOOL.search, lines)])


@pytest.fixture(scope="module")
def transcript(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Transcript:
    directory = tmp_path_factory.mktemp("examples")
    script = manual.with_port_of(cluster.address, examples())
    result = subprocess.run(
        ["bash", "-c", PRELUDE + script],
        cwd=directory,
        env=cluster.environment | {"PORT": cluster.address.rpartition(":")[2]},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )
    assert result.returncode == 0, result.stderr
    calls = sorted(directory.glob("*.call"), key=lambda call: int(call.stem))
    return Transcript(script, [(call.read_text(), call.with_suffix(".output").read_text()) for call in calls])


def test_every_request_runs_and_succeeds(transcript: Transcript) -> None:
    assert len(transcript.calls) == len(TOOL.findall(transcript.script)) > 0


def test_the_examples_write_what_the_text_says(transcript: Transcript, cluster: Cluster) -> None:
    rows = cluster.rows("/")
    # The lock may have expired.
    assert rows.pop(b"/lock", b"ann") == b"ann"
    # A released lock leaves a key that expires.
    rows.pop(b"/locks/leader\0", None)
    # The graph has two vertices, and both halves of an edge, which may have expired too.
    assert len([rows.pop(key) for key in list(rows) if key.startswith(b"/social/")]) in (2, 4)
    assert rows == {
        b"/a": b"1",
        b"/b": b"1",
        b"/book/1": b'{"isbn":"0-262-03384-4","copies":1}',
        b"/greeting": b"hello",
        b"/locks": b"1",
        b"/orders": b"1",
        b"/owner": b"bob",
        b"/visits": b"1",
    }
    assert transcript.json('"if"')["done"] is True
    first, repeated = transcript.outputs("Idempotency-Key")
    assert first == repeated


def test_the_examples_read_what_the_text_says(transcript: Transcript) -> None:
    assert set(transcript.outputs("key=/greeting\n")) == {"hello"}
    assert transcript.json("Accept: application/json")["value"] == "hello"
    assert json.loads(transcript.outputs("x-ndjson")[0].splitlines()[-1])["end"] is True
    assert transcript.json("/v1/whoami")["via"] == "token"
    assert transcript.json("nomad.v1.Kv/Get")["row"]["value"] == "aGVsbG8="
    assert "retention_ms" in transcript.outputs("/v1/config/history")[0]


def test_the_change_stream_starts_settled_and_ends(transcript: Transcript) -> None:
    stream = transcript.outputs("/v1/changes")[0]
    events = re.findall(r"^event: (\w+)$", stream, re.MULTILINE)
    assert (events[0], events.count("changes"), events[-1]) == ("settled", 1, "end")
    assert '"key":"/b"' in stream


def test_the_table_lists_exactly_the_codes_of_the_api(cluster: Cluster) -> None:
    table = manual.HTTP_REFERENCE.read_text(encoding="utf-8").split("| `code` |")[1].split("\n\n")[0]
    listed = [code for row in table.splitlines()[2:] for code in re.findall(r"`(\w+)`", row.split("|")[1])]
    described = cluster.http.request("GET", "/openapi.json").json()["components"]["schemas"]["Code"]["enum"]
    assert sorted(listed) == sorted(described)
