"""The process of one SDK's runner, with concurrent requests over its standard streams."""

import contextlib
import itertools
import json
import os
import subprocess
import threading
from concurrent.futures import Future
from pathlib import Path

from .patterns import ConformanceError, Json, brief

_SDKS = Path(__file__).resolve().parent.parent.parent
# The first request also waits for the runner to be built.
_FIRST_TIMEOUT = 600
_TIMEOUT = 90


class Runner:
    _timeout: int

    def __init__(self, language: str, context: Path) -> None:
        self.language = language
        self._environment = {**os.environ, "NODENOMAD_CONTEXT": str(context)}
        self._ids = itertools.count(1)
        self._writing = threading.Lock()
        self._start()

    @property
    def pid(self) -> int:
        return self._process.pid

    def call(self, request: Json) -> Json:
        return self.receive(self.send(request))

    def require(self, request: Json) -> Json:
        """Makes a call that must not fail."""
        response = self.call(request)
        if response.get("error"):
            raise ConformanceError(f"{self.language}: {brief(request)} failed: {brief(response['error'])}")
        return response

    def send(self, request: Json) -> Future[Json]:
        response: Future[Json] = Future()
        with self._writing:
            number = next(self._ids)
            self._pending[number] = response
            if self._failure:
                raise self._failure
            # If the runner has exited, the reading thread fails the request.
            with contextlib.suppress(BrokenPipeError):
                print(json.dumps({"client": "main", **request, "id": number}), file=self._input, flush=True)
        return response

    def receive(self, response: Future[Json]) -> Json:
        try:
            return response.result(self._timeout)
        except TimeoutError:
            raise ConformanceError(f"the {self.language} runner did not respond") from None
        finally:
            self._timeout = _TIMEOUT

    def crash(self) -> None:
        """Kills the runner, and starts another one."""
        self._process.kill()
        self.close()
        self._reader.join()
        self._start()

    def close(self) -> None:
        with contextlib.suppress(BrokenPipeError):
            self._input.close()
        try:
            self._process.wait(10)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def _start(self) -> None:
        folder, *variant = self.language.split("-")
        self._process = subprocess.Popen(
            [_SDKS / folder / "run-conformance", *variant],
            cwd=_SDKS / folder,
            env=self._environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            encoding="utf-8",
        )
        assert self._process.stdin
        assert self._process.stdout
        self._input, self._output = self._process.stdin, self._process.stdout
        self._pending: dict[int, Future[Json]] = {}
        self._timeout = _FIRST_TIMEOUT
        self._failure: ConformanceError | None = None
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        reason = "has exited"
        for line in self._output:
            try:
                response = json.loads(line)
                self._pending.pop(response.pop("id")).set_result(response)
            except ValueError, KeyError, AttributeError, TypeError:
                reason = f"printed something that is not a response: {line[:200]!r}"
                break
        self._failure = ConformanceError(f"the {self.language} runner {reason}")
        for pending in list(self._pending.values()):
            pending.set_exception(self._failure)
