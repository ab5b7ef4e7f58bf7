"""The options and the state that the synchronous and the asyncio client have in common.

The state belongs to one process. A forked child that shared its parent's write IDs would have its writes dropped as
duplicates. So each process gets its own state at its first call. Locks, streams, batches and transactions keep the
state of the process that began them, which refuses calls from a child. So a child cannot release its parent's lock.
"""

import os
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypedDict

from ._breaker import Breaker
from ._context import Context, ContextFile
from ._hooks import Hooks
from ._lease import Leases
from ._pool import Pool
from ._retry import Deadline, Retrier
from ._runtime import Runtime
from ._write_ids import WriteIds


class Options(TypedDict, total=False):
    timeout: float
    attempt_timeout: float | None
    discovery: bool
    breaker_threshold: int
    breaker_cooldown: float
    gzip: bool
    multiplexing: bool
    hooks: Sequence[Hooks]


@dataclass(frozen=True)
class _State[R: Runtime]:
    runtime: R
    retrier: Retrier
    leases: Leases


class Session[R: Runtime](ABC):
    def __init__(
        self,
        context: Context | str | os.PathLike[str],
        *,
        timeout: float = 10.0,
        attempt_timeout: float | None = None,
        discovery: bool = True,
        breaker_threshold: int = 3,
        breaker_cooldown: float = 5.0,
        gzip: bool = False,
        multiplexing: bool = True,
        hooks: Sequence[Hooks] = (),
    ) -> None:
        if breaker_threshold < 1 or breaker_cooldown <= 0 or (attempt_timeout is not None and attempt_timeout <= 0):
            raise ValueError("attempt_timeout, breaker_threshold and breaker_cooldown must be positive")
        source = context if isinstance(context, Context) else ContextFile(context)
        probe_timeout = Deadline(timeout, attempt_timeout).per_attempt
        hooks = tuple(hooks)

        def new_state(runtime: R) -> _State[R]:
            ids = WriteIds()
            pool = Pool(
                runtime,
                source,
                discovery=discovery,
                probe_timeout=probe_timeout,
                new_breaker=lambda: Breaker(breaker_threshold, breaker_cooldown),
                observe=ids.observe,
                hooks=hooks,
            )
            retrier = Retrier(runtime, pool, ids, hooks, timeout, attempt_timeout, gzip=gzip, multiplexing=multiplexing)
            return _State(runtime, retrier, Leases(retrier))

        self._new_state = new_state
        # By process ID. A child keeps the states that it has inherited, because their connections are not its own.
        self._states: dict[int, _State[R]] = {}

    @property
    def _state(self) -> _State[R]:
        """Takes no lock, because a child could inherit it while it is held. A state does nothing until it is used."""
        if (state := self._states.get(os.getpid())) is not None:
            return state
        state = self._new_state(self._new_runtime())
        if any(inherited.runtime.closed.is_set() for inherited in list(self._states.values())):
            state.retrier.pool.close()
        return self._states.setdefault(os.getpid(), state)

    @property
    def _runtime(self) -> R:
        return self._state.runtime

    @property
    def _retrier(self) -> Retrier:
        return self._state.retrier

    @property
    def _pool(self) -> Pool:
        return self._state.retrier.pool

    @property
    def _leases(self) -> Leases:
        return self._state.leases

    @abstractmethod
    def _new_runtime(self) -> R: ...
