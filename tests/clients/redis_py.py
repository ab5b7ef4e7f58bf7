"""Tests redis-py with many threads that share a connection pool."""

import threading

import redis

from gateways import GATEWAYS, HOST, PORT, begin, should_stop, tls

THREADS = 8

client = redis.Redis(HOST, PORT, decode_responses=True, client_name="tester", **tls())
client.delete("py:sum", *(f"py:count:{n}" for n in range(THREADS)))
done, errors, received = [0] * THREADS, [], []


def work(number):
    try:
        while not should_stop():
            # A MULTI block with two INCR commands, which must be atomic.
            with client.pipeline() as pipe:
                pipe.incr(f"py:count:{number}").incr("py:sum")
                pipe.execute()
            done[number] += 1
            client.set(f"py:value:{number}", done[number], ex=100)
            assert client.get(f"py:value:{number}") == str(done[number])
            if done[number] % 20 == 0:
                with client.lock("py:lock" + str(number), timeout=10) if HAS_SCRIPTS else NoLock():
                    client.publish("py:news", f"{number}:{done[number]}")
    except Exception as error:  # noqa: BLE001  # every error must be reported
        errors.append(repr(error))


class NoLock:
    def __enter__(self):
        pass

    def __exit__(self, *_):
        pass


def listen():
    # Subscribe on another node, to test that messages reach the whole cluster.
    host, port = GATEWAYS[-1]
    other = redis.Redis(host, int(port), decode_responses=True, **tls())
    with other.pubsub() as subscriber:
        subscriber.subscribe("py:news")
        while not should_stop():
            message = subscriber.get_message(timeout=0.2)
            if message and message["type"] == "message":
                received.append(message["data"])


def has_scripts():
    try:
        return client.eval("return 1", 0) == 1
    except redis.ResponseError:
        return False


HAS_SCRIPTS = has_scripts()
threads = [threading.Thread(target=work, args=(number,)) for number in range(THREADS)]
threads.append(threading.Thread(target=listen))
for thread in threads:
    thread.start()
begin()
for thread in threads:
    thread.join()
assert not errors, errors
assert [int(client.get(f"py:count:{n}")) for n in range(THREADS)] == done, "a counter differs from its acknowledged value"
assert int(client.get("py:sum")) == sum(done)
assert received, "no message was received"
assert any(info["name"] == "tester" for info in client.client_list())
assert len(list(client.scan_iter("py:count:*"))) == THREADS
# A wrong password must cause an authentication error.
if "password" in tls():
    try:
        redis.Redis(HOST, PORT, **{**tls(), "password": "wrong"}).ping()
        raise AssertionError("a wrong password was accepted")
    except redis.AuthenticationError:
        pass
print(f"{sum(done)} transactions, {len(received)} messages")
