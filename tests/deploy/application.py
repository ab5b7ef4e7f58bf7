"""A client outside Kubernetes that writes through forwarded ports, and records the acknowledged writes."""

import secrets
import socket
import ssl
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from itertools import count
from pathlib import Path

from kube import HTTP_PORT, Release
from namespaces import wait_until
from programs import output

FOUNDER = "--context=/data/admin.toml"
# The writes take turns among these prefixes.
PREFIXES = [f"load/{number}/" for number in range(8)]
WRITERS = 3
# Bounds the load: each writer waits this many seconds between two writes.
PAUSE = 0.1


class Application:
    def __init__(self, release: Release) -> None:
        self._release = release
        self._numbers = count()
        # An encrypted directory has no context.
        context = [] if "encryption" in release.values else [FOUNDER]
        self._token = release.nomad(*context, "user", "token", "admin", "--output=raw")
        authority = release.query(*context, "cert", "ca")
        self._fingerprint = authority["fingerprint"]
        self.trust = ssl.create_default_context(cadata=authority["certificate"] + authority["gateway_certificate"])
        self.acknowledged: dict[str, str] = {}
        # The HTTP status or the exception of each write that was not acknowledged.
        self.failures: list[str] = []

    def command(self, executable: Path, *arguments: str | Path) -> None:
        """Logs in and runs a command on this machine, as docs/deploy/kubernetes.md describes."""
        namespace = self._release.namespace
        env = {"HOME": str(namespace.directory / self._release.name)}
        with namespace.forward(self._release.pod(0)) as port:
            address = f"127.0.0.1:{port}"
            login = ["login", address, "--token=-", f"--ca={self._fingerprint}", "--as=k8s"]
            output(executable, *login, stdin=self._token, env=env)
            output(executable, "--context=k8s", f"--endpoint={address}", "--yes", *arguments, env=env)

    def put(self, ordinal: int) -> bool:
        with self._connect(ordinal) as connection:
            return self._put(connection)

    @contextmanager
    def load(self) -> Iterator[None]:
        """Writes to the first three pods. Those that are not ready must not lose what they acknowledge either."""
        stop = threading.Event()

        def write(ordinal: int) -> None:
            while not stop.is_set():
                # A write without a response may or may not be applied.
                with suppress(OSError, HTTPException), self._connect(ordinal) as connection:
                    while not stop.wait(PAUSE):
                        self._put(connection)
                stop.wait(1)

        with ThreadPoolExecutor(WRITERS) as threads:
            writers = [threads.submit(write, ordinal) for ordinal in range(WRITERS)]
            try:
                self.wait_for_writes()
                yield
                self.wait_for_writes()
            finally:
                stop.set()
        for writer in writers:
            writer.result()

    def wait_for_writes(self) -> None:
        goal = len(self.acknowledged) + 20
        wait_until(lambda: len(self.acknowledged) >= goal, "more writes are acknowledged")

    def check_writes(self) -> None:
        assert_stored(self._release, self.acknowledged.copy())

    @contextmanager
    def _connect(self, ordinal: int) -> Iterator[HTTPConnection]:
        """Connects to the pod's HTTP gateway, under the name of the Service."""
        release = self._release
        with (
            release.namespace.forward(release.pod(ordinal)) as port,
            socket.create_connection(("127.0.0.1", port), timeout=15) as stream,
            closing(HTTPConnection(release.service, HTTP_PORT)) as connection,
        ):
            # A closed connection would otherwise reopen by resolving that name.
            connection.auto_open = 0
            connection.sock = self.trust.wrap_socket(stream, server_hostname=release.service)
            yield connection

    def _put(self, connection: HTTPConnection) -> bool:
        number = next(self._numbers)
        key = f"{PREFIXES[number % len(PREFIXES)]}{number:06}"
        value = f"marker-{secrets.token_hex(16)}"
        try:
            connection.request("PUT", f"/v1/kv?key={key}", value, {"Authorization": f"Bearer {self._token}"})
            response = connection.getresponse()
        except (OSError, HTTPException) as error:
            self.failures.append(type(error).__name__)
            raise
        if response.status < 300:
            self.acknowledged[key] = value
        else:
            self.failures.append(str(response.status))
        response.read()
        return key in self.acknowledged


def assert_stored(release: Release, writes: dict[str, str]) -> None:
    stored = {row["key"]: row["value"] for row in release.query("range", "--prefix=load/")}
    assert writes
    assert [key for key, value in writes.items() if stored.get(key) != value] == []
