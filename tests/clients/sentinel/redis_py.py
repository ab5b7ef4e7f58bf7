"""Writes through redis-py's Sentinel client until it is killed; see `failover.py`."""

import sys
import threading
import time

import redis
from gateways import GATEWAYS, tls


def write(name, **sentinel_options):
    sentinels = [(host, int(port)) for host, port in GATEWAYS]
    client = redis.Sentinel(sentinels, sentinel_kwargs=tls() | sentinel_options, **tls()).master_for("mymaster")
    while True:
        try:
            number = client.client_id()
            client.incr(f"count:{name}")
            print(f"{name} {number}\n", end="", flush=True)
        except redis.RedisError as error:
            print(name, repr(error), file=sys.stderr)
        time.sleep(0.1)


threading.Thread(target=write, args=["redis-py"]).start()
write("redis-py+timeout", socket_timeout=1)
