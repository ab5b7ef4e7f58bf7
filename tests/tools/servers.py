"""Server processes that end with the test that started them."""

import os
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

IS_FULL_SCALE = bool(os.environ.get("NODENOMAD_FULL_SCALE"))
# Seconds. Only a failing test waits this long. A node creates its first shards one by one.
TIMEOUT = 600 if IS_FULL_SCALE else 120


def wait_until(what: str, reached: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not reached():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.1)


@contextmanager
def server(
    command: Sequence[str], environment: Mapping[str, str], log: Path, is_ready: Callable[[], bool]
) -> Iterator[None]:
    """Runs the command, which must be a single process, and enters the block once it is ready."""
    with log.open("wb") as output:
        process = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        wait_until(f"the start of {command[0]}; see {log}", lambda: process.poll() is not None or is_ready())
        assert process.poll() is None, f"{command[0]} did not start:\n{log.read_text()}"
        yield
        assert process.poll() is None, f"{command[0]} exited by itself:\n{log.read_text()}"
    finally:
        process.kill()
        process.wait()
