"""Tests the three strategies of `limits`, on which Flask-Limiter and SlowAPI are built. Two nodes share each limit."""

import time
from concurrent.futures import ThreadPoolExecutor

from limits import RateLimitItemPerYear, strategies
from limits.storage import storage_from_string

from gateways import GATEWAYS, begin, should_stop, url

POINTS = 20
STRATEGIES = [
    strategies.FixedWindowRateLimiter,
    strategies.MovingWindowRateLimiter,
    strategies.SlidingWindowCounterRateLimiter,
]

limit = RateLimitItemPerYear(POINTS)
storages = [storage_from_string(url(gateway, 8)) for gateway in (GATEWAYS[0], GATEWAYS[-1])]
assert all(storage.check() for storage in storages)
run = time.time_ns()
begin()
users = 0
with ThreadPoolExecutor(8) as pool:
    while not should_stop() or users < len(STRATEGIES):
        strategy = STRATEGIES[users % len(STRATEGIES)]
        users += 1
        limiters, name = [strategy(storage) for storage in storages], f"{run}:user{users}"
        allowed = sum(pool.map(lambda n: limiters[n % 2].hit(limit, name), range(POINTS + 10)))
        assert allowed == POINTS, f"{strategy.__name__} allowed {allowed} requests of {name}"
        assert limiters[0].get_window_stats(limit, name).remaining == 0 and not limiters[1].test(limit, name)
        limiters[0].clear(limit, name)
        assert limiters[1].hit(limit, name)
# This runs KEYS in a script.
assert storages[0].reset() >= users
assert limiters[1].get_window_stats(limit, name).remaining == POINTS
print(f"{users} users")
