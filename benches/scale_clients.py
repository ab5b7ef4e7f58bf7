"""Processes of `nomad bench` whose progress can be read while they run.

The nodes' metrics count retries and shared requests, so only a client knows the rate of operations. `nomad bench`
shows that rate only on a terminal, so each process gets a pseudoterminal. Its final report has the exact counts.
"""

import contextlib
import json
import os
import re
import signal
import subprocess
import termios
import threading
from typing import Any

from launcher import ClusterError, wait_until

PROGRESS = re.compile(r"([\d.]+) of [\d.]+ s +([\d,]+)/s(?:  ([\d,]+) FAILED)?")


class ClientProcess:
    """Runs until `finish` is called or `stack` ends."""

    def __init__(self, stack: contextlib.ExitStack, command: list[str]) -> None:
        # The integral of the displayed rate, which lags by about half a second.
        self.operations = 0.0
        self.failed = 0
        self.report: Any = None
        self._elapsed = 0.0
        self._messages = ""
        reader, terminal = os.openpty()
        termios.tcsetwinsize(terminal, (24, 200))
        # The report would omit the failures of a warm-up.
        command = [*command, "--warm-up=0", "--seconds=86400", "--color=never", "-ojson"]
        environment = os.environ | {"TERM": "xterm"}
        self._process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=terminal, env=environment))
        stack.callback(self._process.kill)
        os.close(terminal)
        self._reader = threading.Thread(target=self._read_progress, args=[reader], daemon=True)
        self._reader.start()

    def _read_progress(self, descriptor: int) -> None:
        # Reading fails with EIO when the process has exited.
        with open(descriptor, errors="replace") as terminal, contextlib.suppress(OSError):
            for line in terminal:
                if match := PROGRESS.search(line):
                    elapsed, rate, failed = (float(text.replace(",", "")) for text in match.groups("0"))
                    self.operations += rate * (elapsed - self._elapsed)
                    self._elapsed = elapsed
                    self.failed = int(failed)
                elif text := re.sub(r"\x1b\[\d*\w", "", line).strip():
                    self._messages = f"{self._messages}\n{text}"[-1000:]

    def wait_until_started(self) -> None:
        wait_until("the progress line of `nomad bench`", lambda: self._elapsed >= 0.6 or self._process.poll() is not None)
        self.check_running()

    def check_running(self) -> None:
        if self.report is None and self._process.poll() is not None:
            raise ClusterError(f"`nomad bench` exited with {self._process.returncode}:{self._messages}")

    def interrupt(self) -> None:
        """Stops new requests. The requests in progress still complete, and are counted."""
        self._process.send_signal(signal.SIGINT)

    def read_report(self) -> None:
        output = self._process.communicate()[0]
        self._reader.join()
        if not output:
            self.check_running()
        self.report = json.loads(output)
        self.failed = self.report["errors"] + self.report["unknown"]
        if self.failed:
            print(f"a client process had {self.failed} failed requests:{self._messages}", flush=True)


def finish(clients: list[ClientProcess]) -> list[Any]:
    """Stops the processes together, and returns their reports."""
    running = [client for client in clients if client.report is None]
    for client in running:
        client.interrupt()
    for client in running:
        client.read_report()
    return [client.report for client in clients]
