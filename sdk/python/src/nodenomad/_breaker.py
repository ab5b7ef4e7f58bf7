"""A circuit breaker that schedules the probes of one gateway."""

import random


def backoff(failures: int) -> float:
    """Returns the seconds to wait after consecutive failures: exponential with jitter, from 10 ms to at most 1 s."""
    return min(1.0, 0.02 * 2.0 ** min(failures - 1, 10)) * random.uniform(0.5, 1)


class Breaker:
    """Opens after `threshold` consecutive transport failures, and closes at the next response. Not thread-safe."""

    def __init__(self, threshold: int, cooldown: float) -> None:
        self._threshold = threshold
        self._cooldown = cooldown
        self._failures = 0
        self._failed_at = 0.0
        self._backoff = 0.0

    @property
    def is_open(self) -> bool:
        return self._failures >= self._threshold

    def record_failure(self, now: float) -> None:
        self._failures += 1
        self._failed_at = now
        self._backoff = backoff(self._failures)

    def record_response(self) -> None:
        self._failures = 0
        self._backoff = 0.0

    def next_probe(self, *, urgent: bool) -> float:
        """Returns the time of the next probe. A probe is `urgent` if a call has no other gateway to use."""
        if not self.is_open:
            return self._failed_at + self._backoff
        return self._failed_at + (min(self._backoff, self._cooldown) if urgent else self._cooldown)
