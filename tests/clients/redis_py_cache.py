"""Tests redis-py's client-side cache, while another node receives the writes."""

import time

import redis
from redis.cache import CacheConfig

from gateways import GATEWAYS, HOST, PORT, begin, should_stop, tls

KEY = "py:cached"
READS = 100
# While a shard has no leader, an invalidation can take 10 s.
INVALIDATION_TIMEOUT = 15

reader = redis.Redis(HOST, PORT, protocol=3, cache_config=CacheConfig(), **tls())
observer = redis.Redis(HOST, PORT, **tls())
writer = redis.Redis(GATEWAYS[-1][0], int(GATEWAYS[-1][1]), **tls())


def reads_at_server():
    return observer.info("commandstats").get("cmdstat_get", {}).get("calls", 0)


writer.set(KEY, 0)
assert reader.get(KEY) == b"0"
begin()

rounds = 0
while not should_stop():
    rounds += 1
    writer.set(KEY, rounds)
    deadline = time.monotonic() + INVALIDATION_TIMEOUT
    while (cached := int(reader.get(KEY))) != rounds:
        assert cached == rounds - 1, f"read {cached} in round {rounds}"
        assert time.monotonic() < deadline, f"round {rounds} was never invalidated"
        time.sleep(0.001)

before = reads_at_server()
assert all(int(reader.get(KEY)) == rounds for _ in range(READS))
sent = reads_at_server() - before
# A late invalidation can cost a read.
assert sent < READS / 10, f"{sent} of {READS} reads reached the server"
print(f"{rounds} invalidations, {READS - sent} of {READS} reads from the cache")
