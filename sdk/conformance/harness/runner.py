"""The process of one SDK's runner, with concurrent requests over its standard streams."""

import contextlib
import itertools
import json
import subprocess
import threading
from concurrent.futures import Future
from pathlib import Path

from .patterns import ConformanceError, Json

# The first request also waits for the runner to be built.
_FIRST_TIMEOUT = 600
_TIMEOUT = 90


class Runner:
    def __init__(self, sdk: Path) -> None:
        self._process = subprocess.Popen(
            [sdk / "run-conformance"], cwd=sdk, stdin=subprocess.PIPE, stdout=subprocess.PIPE, encoding="utf-8"
        )
        assert self._process.stdin
        assert self._process.stdout
        self._input, self._output = self._process.stdin, self._process.stdout
        self._ids = itertools.count(1)
        self._writing = threading.Lock()
        self._pending: dict[int, Future[Json]] = {}
        self._timeout = _FIRST_TIMEOUT
        self._failure: ConformanceError | None = None
        threading.Thread(target=self._read, daemon=True).start()

    def call(self, request: Json) -> Json:
        response: Future[Json] = Future()
        with self._writing:
            number = next(self._ids)
            self._pending[number] = response
            if self._failure:
                raise self._failure
            # If the runner has exited, the reading thread fails the request.
            with contextlib.suppress(BrokenPipeError):
                print(json.dumps({**request, "id": number}), file=self._input, flush=True)
        try:
            return response.result(self._timeout)
        except TimeoutError:
            raise ConformanceError("the runner did not respond") from None
        finally:
            self._timeout = _TIMEOUT

    def close(self) -> None:
        with contextlib.suppress(BrokenPipeError):
            self._input.close()
        try:
            self._process.wait(10)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def _read(self) -> None:
        reason = "the runner has exited"
        for line in self._output:
            try:
                response = json.loads(line)
                self._pending.pop(response.pop("id")).set_result(response)
            except (ValueError, KeyError, AttributeError, TypeError):
                reason = f"the runner printed something that is not a response: {line[:200]!r}"
                break
        self._failure = ConformanceError(reason)
        for pending in list(self._pending.values()):
            pending.set_exception(self._failure)
