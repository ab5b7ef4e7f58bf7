"""The options and the state that the synchronous and the asyncio client have in common."""

import os
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Generic, TypedDict, TypeVar

from ._breaker import Breaker
from ._context import Context, ContextFile
from ._hooks import Hooks
from ._lease import Leases
from ._pool import Pool
from ._retry import Deadline, Retrier
from ._runtime import Runtime
from ._write_ids import WriteIds

R = TypeVar("R", bound=Runtime)


class Options(TypedDict, total=False):
    timeout: float
    attempt_timeout: float | None
    discovery: bool
    breaker_threshold: int
    breaker_cooldown: float
    gzip: bool
    multiplexing: bool
    hooks: Sequence[Hooks]


class Session(ABC, Generic[R]):
    def __init__(
        self,
        context: Context | str | os.PathLike[str],
        *,
        timeout: float = 10.0,
        attempt_timeout: float | None = None,
        discovery: bool = True,
        breaker_threshold: int = 3,
        breaker_cooldown: float = 5.0,
        gzip: bool = True,
        multiplexing: bool = True,
        hooks: Sequence[Hooks] = (),
    ) -> None:
        if breaker_threshold < 1 or breaker_cooldown <= 0 or (attempt_timeout is not None and attempt_timeout <= 0):
            raise ValueError("attempt_timeout, breaker_threshold and breaker_cooldown must be positive")
        ids = WriteIds()
        self._runtime = self._new_runtime()
        self._pool = Pool(
            self._runtime,
            context if isinstance(context, Context) else ContextFile(context),
            discovery=discovery,
            probe_timeout=Deadline(timeout, attempt_timeout).per_attempt,
            new_breaker=lambda: Breaker(breaker_threshold, breaker_cooldown),
            observe=ids.observe,
            hooks=tuple(hooks),
        )
        self._retrier = Retrier(
            self._runtime, self._pool, ids, tuple(hooks), timeout, attempt_timeout, gzip=gzip, multiplexing=multiplexing
        )
        self._leases = Leases(self._retrier)

    @abstractmethod
    def _new_runtime(self) -> R: ...
