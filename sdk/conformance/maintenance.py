"""Checks that no request of any SDK fails during a rolling restart, a CA rotation and a token replacement.

Each SDK increments a counter and reads it, while it watches that counter, holds a lock and keeps a key registered.
"""

import argparse
import contextlib
import socket
import ssl
import sys
import threading
import time
from collections.abc import Iterator

from harness.cluster import Cluster
from harness.command import Fixture, parse_arguments, run_test
from harness.contexts import write_context
from harness.patterns import ConformanceError, Json, brief, mismatch
from harness.runner import Runner

# The default of `nomad lock`.
TTL_MS = 15_000
# Leaves the processors to the nodes.
PAUSE_SECONDS = 0.05
# After each phase, every SDK must write and then see this many increments.
INCREMENTS_PER_PHASE = 5


class Application:
    """One client with the SDK's default settings."""

    def __init__(self, runner: Runner, stop: threading.Event) -> None:
        self.language = runner.language
        self.written = 0
        self.watched = 0
        self._runner = runner
        self._stop = stop
        self._counter = f"{self.language}/counter"
        self._service = f"{self.language}/service"
        self._expect({"op": "connect"}, {})
        now = self._expect({"op": "snapshot"}, {})["at"]
        self._expect({"op": "watch", "watch": "w", "key": self._counter, "after": now}, {})
        self._expect({"op": "lock", "lease": "lock", "name": self.language, "ttl_ms": TTL_MS}, {"held": True})
        register = {"op": "register", "lease": "service", "key": self._service, "value": "up", "ttl_ms": TTL_MS}
        self._expect(register, {"held": True})

    def request(self) -> None:
        while not self._stop.wait(PAUSE_SECONDS):
            total = str(self.written + 1)
            self._expect({"op": "incr", "key": self._counter, "by": "1"}, {"value": total})
            self.written += 1
            rows = [{"value": total}, {"value": "up"}]
            self._expect({"op": "get_many", "keys": [self._counter, self._service]}, {"rows": rows})
            put = {"op": "put", "key": f"{self.language}/fenced", "value": total}
            self._expect({"op": "txn", "fence": "lock", "then": [put]}, {"done": True})

    def watch(self) -> None:
        while not self._stop.is_set():
            for change in self._expect({"op": "next", "watch": "w", "count": 1, "wait_ms": 1000}, {})["changes"]:
                if change.get("value") != str(self.watched + 1):
                    raise ConformanceError(f"{self.language}: the watch reported {brief(change)} after {self.watched}")
                self.watched += 1

    def check_leases(self) -> None:
        for lease in ("lock", "service"):
            self._expect({"op": "lost", "lease": lease}, {"lost": False})

    def _expect(self, request: Json, pattern: Json) -> Json:
        response = self._runner.require(request)
        if difference := mismatch(pattern, response):
            raise ConformanceError(f"{self.language}: {brief(request)}: {difference}")
        return response


def is_trusted(cluster: Cluster, ca: str) -> bool:
    """Whether a client with this CA can open a new connection."""
    host, _, port = cluster.gateway(cluster.nodes[0]).rpartition(":")
    tls = ssl.create_default_context(cadata=ca)
    # A node orders its chain for the gateway CA only if the client looks like a gRPC library.
    tls.set_alpn_protocols(["h2"])
    try:
        with socket.create_connection((host, int(port))) as connection:
            tls.wrap_socket(connection, server_hostname=host).close()
    except ssl.SSLCertVerificationError:
        return False
    return True


def run(fixture: Fixture) -> None:
    # The locks are in another shard than the counters.
    cluster = fixture.cluster(3, ["a"])
    cluster.command("user", "add", "app", "--role=writer")
    old = cluster.export_context("--user=app")
    cluster.wait_for_token(old["token"])
    context = write_context(fixture.directory / "app.toml", old)
    stop = threading.Event()
    runners = [fixture.runner(language, context) for language in fixture.languages]
    applications = [Application(runner, stop) for runner in runners]
    fixture.cleanup.callback(stop.set)
    for application in applications:
        fixture.spawn(application.request)
        fixture.spawn(application.watch)

    @contextlib.contextmanager
    def phase(name: str) -> Iterator[None]:
        print(name, flush=True)
        began = time.monotonic()
        yield
        goals = [application.written + INCREMENTS_PER_PHASE for application in applications]
        fixture.wait(
            "more increments at every watch",
            lambda: all(application.watched >= goal for application, goal in zip(applications, goals, strict=True)),
        )
        for application in applications:
            application.check_leases()
        counts = ", ".join(f"{application.language} {application.watched}" for application in applications)
        print(f"ok {time.monotonic() - began:5.1f} s  increments so far: {counts}", flush=True)

    # A CA matters only to new connections, so each stage of the rotation is followed by a rolling restart.
    with phase("rotate the CA, and restart all nodes while the clients have the old CA"):
        cluster.command("cert", "rotate-ca")
        cluster.restart_one_by_one()
    new = cluster.export_context("--user=app")
    cluster.wait_for_token(new["token"])
    with phase("give the clients the new CA, retire the old one, and restart all nodes"):
        write_context(context, new | {"token": old["token"]})
        cluster.command("cert", "rotate-ca", "--now")
        cluster.restart_one_by_one()
        if is_trusted(cluster, old["gateway-ca"]) or not is_trusted(cluster, new["gateway-ca"]):
            raise ConformanceError("the new CA has not replaced the old one")
    with phase("give the clients a new token, and revoke the old one at once"):
        write_context(context, new)
        _, token_id, _ = old["token"].split(".")
        cluster.command("cert", "revoke", token_id)
        cluster.wait_for_token(old["token"], is_valid=False)
        # A lease that can no longer be renewed is reported as lost after two thirds of its TTL.
        time.sleep(TTL_MS / 1000 * 2 / 3)
    stop.set()
    fixture.join()


if __name__ == "__main__":
    sys.exit(run_test(parse_arguments(argparse.ArgumentParser(description=__doc__)), run))
