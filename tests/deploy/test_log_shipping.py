"""Sends a real node's output through rsyslog with the unchanged `deploy/logs/rsyslog.conf`.

A small server takes the place of Elasticsearch, and records the documents of each bulk request.
"""

import json
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

from namespaces import Host, Network
from programs import NOMAD, ROOT

# Stands for Debian's /etc/rsyslog.conf, which listens for the journal and then includes the files in /etc/rsyslog.d.
# All files are in the host's own /var/log, because Ubuntu's AppArmor profile denies rsyslogd temporary directories.
MAIN_CONFIG = """
global(workDirectory="/var/log")
module(load="imuxsock" SysSock.Name="/var/log/journal.sock")
include(file="/var/log/example.conf")
"""


@contextmanager
def bulk_api(host: Host) -> Iterator[list[Any]]:
    documents: list[Any] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.respond({})

        def do_POST(self) -> None:
            lines = [json.loads(line) for line in self.rfile.read(int(self.headers["Content-Length"])).splitlines()]
            actions = lines[::2]
            if self.path.startswith("/_bulk") and all(one == {"index": {"_index": "nodenomad"}} for one in actions):
                documents.extend(lines[1::2])
            self.respond({"errors": False, "items": [{"index": {"status": 201}} for _ in actions]})

        def respond(self, body: object) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

    with host.entered():
        # Binding to an address would make the constructor look up its name.
        server = HTTPServer(("", 9200), Handler)
    threading.Thread(target=server.serve_forever).start()
    try:
        yield documents
    finally:
        server.shutdown()
        server.server_close()


def node_output(host: Host, data: Path) -> list[str]:
    """The lines of a start and a stop, and of a start that fails."""
    serve = [str(NOMAD), "serve", "--no-context", "--memory=1GiB", "--log-format=json"]
    node = host.start([*serve, f"--data={data / 'n1'}", "--bootstrap"])
    node.wait_until(lambda: "ready: node " in node.output(), "the node is ready")
    node.stop()
    error = host.run([*serve, f"--data={data / 'empty'}"], check=False).stderr
    return (node.output() + error).splitlines()


def test_lines_from_the_journal_and_from_pods_arrive_after_an_outage(tmp_path: Path) -> None:
    with Network(tmp_path) as network:
        machine, database = network.add_host("machine"), network.add_host("elasticsearch")
        lines = node_output(machine, tmp_path)
        assert {line.startswith("{") for line in lines} == {True, False}
        assert not any("nn1." in line for line in lines)

        (tmp_path / "log/containers").mkdir(parents=True)
        machine.mount(tmp_path / "log", "/var/log")
        for container in ("nodenomad", "web"):
            text = "".join(f"2026-01-01T00:00:00.000000000Z stderr F {line}\n" for line in lines)
            (tmp_path / f"log/containers/db-0_shop_{container}-0123abcd.log").write_text(text)
        (tmp_path / "log/example.conf").write_text((ROOT / "deploy/logs/rsyslog.conf").read_text())
        (tmp_path / "log/rsyslog.conf").write_text(MAIN_CONFIG)
        config = "/var/log/rsyslog.conf"
        journal_socket = tmp_path / "log/journal.sock"
        machine.run(["rsyslogd", "-N1", "-f", config])
        rsyslog = machine.start(["rsyslogd", "-n", "-iNONE", "-f", config])
        rsyslog.wait_until(journal_socket.exists, "rsyslog listens")
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as journal:
            for program in ("cron", "nomad"):
                for line in lines:
                    journal.sendto(f"<30>Jan  1 00:00:00 {program}[7]: {line}".encode(), str(journal_socket))

        rsyslog.wait_until(lambda: "suspending" in rsyslog.output(), "rsyslog has noticed that the server is down")
        with bulk_api(database) as documents:
            rsyslog.wait_until(lambda: len(documents) >= 2 * len(lines), "all lines have arrived")
            rsyslog.stop()

    assert len(documents) == 2 * len(lines)
    for host in ("machine", "db-0_shop"):
        received = [document for document in documents if document["host"] == host]
        for line, document in zip(lines, received, strict=True):
            assert datetime.fromisoformat(document["timestamp"]).tzinfo
            if line.startswith("{"):
                assert document == json.loads(line) | {"host": host}
            else:
                assert document["message"].strip() == line.strip()
