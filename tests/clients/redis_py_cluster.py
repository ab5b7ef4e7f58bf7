"""Tests redis-py's cluster client, which is given only the node that will be killed."""

import time

from redis.cluster import RedisCluster

from gateways import DOOMED, begin, should_stop, tls

KEYS = [f"py:cluster:{n}" for n in range(20)]

client = RedisCluster(DOOMED[0], int(DOOMED[1]), decode_responses=True, **tls())
assert len(client.get_nodes()) >= 3, client.get_nodes()
client.delete("py:rounds", "py:events")
client.xgroup_create("py:events", "workers", mkstream=True)
begin()

# The client repeats a command whose connection has failed, so all writes are idempotent.
rounds, longest_pause = 0, 0.0
while not should_stop():
    rounds += 1
    start = time.monotonic()
    for key in KEYS:
        client.set(key, rounds)
    assert [client.get(key) for key in KEYS] == [str(rounds)] * len(KEYS), f"round {rounds}"
    client.eval("return redis.call('sadd', KEYS[1], ARGV[1])", 1, "py:rounds", rounds)
    longest_pause = max(longest_pause, time.monotonic() - start)
assert client.scard("py:rounds") == rounds
assert longest_pause < 10, f"a round took {longest_pause:.1f} s"

# These commands go to every primary.
assert sorted(client.scan_iter("py:cluster:*", count=7)) == sorted(KEYS)
assert sorted(client.keys("py:cluster:*", target_nodes=RedisCluster.PRIMARIES)) == sorted(KEYS)
# The client routes these commands by what COMMAND says about them.
assert client.xinfo_groups("py:events")[0]["name"] == "workers"
assert client.object("encoding", KEYS[0]) == "int"
assert not client.xread({"py:events": 0})
assert client.publish("py:nobody", "x") == 0 and client.spublish("py:nobody", "x") == 0
assert client.cluster_keyslot(KEYS[0]) == client.keyslot(KEYS[0])
assert client.cluster_info()["cluster_state"] == "ok" and client.cluster_nodes() and client.cluster_shards()
print(f"{rounds} rounds, the longest of {longest_pause:.1f} s")
