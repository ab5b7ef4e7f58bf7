"""The arguments, the temporary directory and the exit code that the test programs have in common."""

import argparse
import contextlib
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from .cluster import Cluster
from .launcher import ClusterError, wait_until
from .patterns import ConformanceError
from .runner import Runner

LANGUAGES = ("python", "python-aio", "go", "typescript")
_THREADS_MAX = 16


class Fixture:
    """Starts the processes of a test, and stops them at its end."""

    def __init__(self, arguments: argparse.Namespace, directory: Path, cleanup: contextlib.ExitStack) -> None:
        self.nomad: Path = arguments.nomad.resolve()
        self.languages: list[str] = list(dict.fromkeys(arguments.languages or LANGUAGES))
        self.directory = directory
        self.cleanup = cleanup
        self.threads = ThreadPoolExecutor(_THREADS_MAX)
        self._tasks: list[Future[None]] = []

    def cluster(self, size: int, split_at: Sequence[str]) -> Cluster:
        began = time.monotonic()
        cluster = Cluster(self.nomad, self.directory, size)
        self.cleanup.callback(cluster.stop)
        # The threads end once their runners are closed, and must not outlive the nodes.
        self.cleanup.callback(self.threads.shutdown)
        cluster.start(sorted(split_at))
        print(f"started the cluster in {time.monotonic() - began:.1f} s", flush=True)
        return cluster

    def runner(self, language: str, context: Path) -> Runner:
        """Starts a runner with `context` in `$NODENOMAD_CONTEXT`."""
        return self.cleanup.enter_context(contextlib.closing(Runner(language, context)))

    def spawn(self, task: Callable[[], None]) -> None:
        self._tasks.append(self.threads.submit(task))

    def wait(self, what: str, is_reached: Callable[[], bool]) -> None:
        """Waits for a condition, and fails as soon as a spawned task has failed."""
        wait_until(what, lambda: is_reached() or any(task.done() and task.exception() for task in self._tasks))
        for task in self._tasks:
            if task.done():
                task.result()

    def join(self) -> None:
        self.wait("the end of all tasks", lambda: all(task.done() for task in self._tasks))


def parse_arguments(parser: argparse.ArgumentParser) -> argparse.Namespace:
    nomad = os.environ.get("NOMAD")
    parser.add_argument(
        "--nomad", type=Path, default=nomad, required=not nomad, help="the executable to test against [env: NOMAD]"
    )
    parser.add_argument("languages", nargs="*", metavar="LANGUAGE", help=f"{', '.join(LANGUAGES)}; all by default")
    arguments = parser.parse_intermixed_args()
    if not set(arguments.languages) <= set(LANGUAGES):
        parser.error(f"the languages are {', '.join(LANGUAGES)}")
    if not arguments.nomad.is_file():
        parser.error(f"{arguments.nomad} does not exist; build it with `cargo build`")
    return arguments


def run_test(arguments: argparse.Namespace, test: Callable[[Fixture], None]) -> int:
    """Returns the exit code. After a failure, the directory with the logs remains."""
    # Stops the processes when a CI job is cancelled.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory = Path(tempfile.mkdtemp(prefix="nomad-conformance-"))
    began = time.monotonic()
    try:
        with contextlib.ExitStack() as cleanup:
            test(Fixture(arguments, directory, cleanup))
    except (ClusterError, ConformanceError) as error:
        print(f"error: {error}\nthe logs are in {directory}")
        return 1
    shutil.rmtree(directory)
    print(f"passed in {time.monotonic() - began:.0f} s")
    return 0
