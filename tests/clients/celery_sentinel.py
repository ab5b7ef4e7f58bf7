"""Tests Celery with Sentinel. The node that will be killed is both its primary and its first sentinel."""

import ssl
import time
from urllib.parse import quote

from celery import Celery, exceptions
from celery.contrib.testing.worker import start_worker
from redis import Sentinel

from gateways import CA, DOOMED, GATEWAYS, NAME, PASSWORD, begin, should_stop, tls

SENTINELS = [(host, int(port)) for host, port in [DOOMED, *GATEWAYS]]
USER = f"{NAME}:{quote(PASSWORD or '')}@" if CA else ""
URL = ";".join(f"sentinel://{USER}{host}:{port}/5" for host, port in SENTINELS)
OPTIONS = {"master_name": "mymaster", "sentinel_kwargs": tls()}
TLS = {"ssl_ca_certs": CA, "ssl_cert_reqs": ssl.CERT_REQUIRED} if CA else None

app = Celery("failover", broker=URL, backend=URL)
app.conf.update(
    broker_transport_options=OPTIONS,
    broker_use_ssl=TLS,
    task_publish_retry_policy={"max_retries": 50},
    result_backend_transport_options=OPTIONS,
    result_backend_always_retry=True,
    redis_backend_use_ssl=TLS,
)


@app.task(name="double")
def double(number: int) -> int:
    return 2 * number


primary = Sentinel(SENTINELS, sentinel_kwargs=tls()).discover_master("mymaster")
assert primary == SENTINELS[0], "the primary is not the node that will be killed"
with start_worker(app, pool="threads", concurrency=2, perform_ping_check=False, shutdown_timeout=30):
    begin()
    rounds = 0
    resent = 0
    longest = 0.0
    while not should_stop():
        rounds += 1
        start = time.monotonic()
        try:
            result = double.delay(rounds).get(timeout=10)
        except exceptions.TimeoutError:
            # As with Redis, a task is lost if the connection fails before the reply of its BRPOP arrives.
            resent += 1
            result = double.delay(rounds).get(timeout=10)
        assert result == 2 * rounds
        longest = max(longest, time.monotonic() - start)
assert resent <= 1, "only the task in progress may be lost"
print(f"{rounds} tasks, {resent} sent again, the longest of {longest:.1f} s")
