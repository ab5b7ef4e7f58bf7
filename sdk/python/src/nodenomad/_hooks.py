"""Callbacks for metrics and tracing."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from ._errors import Error
from ._runtime import log


@dataclass(frozen=True, slots=True)
class Attempt:
    """One RPC to one gateway. `method` is the RPC's name, such as `Put`, and `duration` is in seconds."""

    method: str
    gateway: str
    duration: float
    error: Error | None


@dataclass(frozen=True, slots=True)
class Call:
    """One request with all its attempts. For a stream, a call covers connecting and receiving the first response."""

    method: str
    duration: float
    attempts: int
    error: Error | None


class Hooks:
    """Override the methods that you need. They must be thread-safe and fast. Their exceptions are only logged."""

    def on_call(self, call: Call) -> None:
        """Runs in the caller's thread or context when a call has ended."""

    def on_attempt(self, attempt: Attempt) -> None:
        """Runs when an attempt has ended, including the `Gateways` probes that the client sends in the background."""

    def on_breaker(self, gateway: str, is_open: bool) -> None:
        """Runs when the circuit breaker of a gateway opens or closes."""


def notify(hooks: Sequence[Hooks], event: Callable[[Hooks], None]) -> None:
    for hook in hooks:
        try:
            event(hook)
        except Exception:
            # An exception from a hook must not make an applied write look failed.
            log.exception("a hook failed")
