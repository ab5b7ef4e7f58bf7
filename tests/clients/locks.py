"""Tests that redis-py and django-redis locks on several nodes never have two holders. Also tests a custom script."""

import threading
import time

import django
import redis
from django.conf import settings

from gateways import CA, GATEWAYS, NAME, PASSWORD, begin, should_stop, tls

THREADS = 8
ACCOUNTS = ["io:account", "node:account", "py:account", "zz:account"]  # in four shards
# Longer than any operation in this test, so that a lock never expires before its holder releases it.
TIMEOUT = 60

TRANSFER = """
local balance = tonumber(redis.call('GET', KEYS[1]))
if balance < tonumber(ARGV[1]) then return redis.error_reply('INSUFFICIENT ' .. balance) end
redis.call('DECRBY', KEYS[1], ARGV[1])
return redis.call('INCRBY', KEYS[2], ARGV[1])
"""


def address(host, port):
    return f"rediss://{NAME}:{PASSWORD}@{host}:{port}/0?ssl_ca_certs={CA}" if CA else f"redis://{host}:{port}/0"


settings.configure(
    CACHES={
        name: {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": address(*gateway)}
        for name, gateway in zip(["default", "other"], [GATEWAYS[0], GATEWAYS[-1]])
    }
)
django.setup()

from django.core.cache import caches  # noqa: E402

clients = [redis.Redis(host, int(port), decode_responses=True, **tls()) for host, port in (GATEWAYS[0], GATEWAYS[-1])]
client = clients[0]
client.delete("py:lock", ":1:py:lock", "py:guarded", "py:guarded:django")
client.mset(dict.fromkeys(ACCOUNTS, 1000))
transfer = client.register_script(TRANSFER)
holders, held, transfers, errors = {"redis-py": 0, "django": 0}, {"redis-py": 0, "django": 0}, [0], []


def guarded(kind, counter, connection):
    """The critical section: a read-modify-write that would lose updates without mutual exclusion."""
    holders[kind] += 1
    assert holders[kind] == 1, f"the {kind} lock has {holders[kind]} holders"
    count = int(connection.get(counter) or 0)
    time.sleep(0.002)
    assert holders[kind] == 1, f"the {kind} lock has {holders[kind]} holders"
    connection.set(counter, count + 1)
    held[kind] += 1
    holders[kind] -= 1


def work(number):
    connection = clients[number % 2]
    try:
        while not should_stop():
            if number < 4:
                with connection.lock("py:lock", timeout=TIMEOUT, sleep=0.01) as lock:
                    guarded("redis-py", "py:guarded", connection)
                    assert lock.owned() and lock.extend(1) and lock.reacquire()
            elif number < 6:
                with caches[["default", "other"][number % 2]].lock("py:lock", timeout=TIMEOUT, sleep=0.01):
                    guarded("django", "py:guarded:django", connection)
            else:
                source, target = ACCOUNTS[transfers[0] % 4], ACCOUNTS[(transfers[0] + number) % 4]
                try:
                    transfer(keys=[source, target], args=[7], client=connection)
                except redis.ResponseError as error:
                    assert str(error).startswith("INSUFFICIENT "), error
                transfers[0] += 1
    except Exception as error:  # noqa: BLE001  # every error must be reported
        errors.append(repr(error))


threads = [threading.Thread(target=work, args=(number,)) for number in range(THREADS)]
for thread in threads:
    thread.start()
begin()
for thread in threads:
    thread.join()
assert not errors, errors
assert int(client.get("py:guarded")) == held["redis-py"] > 0, "the counter was written without the lock"
assert int(client.get("py:guarded:django")) == held["django"] > 0, "the counter was written without the lock"
assert sum(map(int, client.mget(ACCOUNTS))) == 1000 * len(ACCOUNTS), "the total balance changed"
caches["default"].set("hits", 1)
assert caches["other"].incr("hits", 4) == 5
# Releasing a lock whose key no longer exists must fail.
lost = client.lock("py:lock", timeout=TIMEOUT)
assert lost.acquire(blocking=False) and not client.lock("py:lock").acquire(blocking=False)
client.delete("py:lock")
try:
    lost.release()
    raise AssertionError("released a lock that another client might hold")
except redis.exceptions.LockNotOwnedError:
    pass
print(f"{held['redis-py']} + {held['django']} lock acquisitions, {transfers[0]} transfers")
