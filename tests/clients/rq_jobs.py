"""Tests RQ with jobs that depend on other jobs. The producer and the worker use different nodes."""

import subprocess
import sys

import redis
from rq import Queue

from gateways import GATEWAYS, begin, should_stop, url

# Waiting for a result is a single blocking read, for which redis-py's default timeout is five seconds.
queue = Queue("work", connection=redis.from_url(url(GATEWAYS[0], 5), socket_timeout=40))
worker = subprocess.Popen([sys.executable, "-m", "rq.cli", "worker", "work", "--quiet", "--url", url(GATEWAYS[-1], 5)])
try:
    assert queue.enqueue("operator.neg", 1).latest_result(timeout=30).return_value == -1
    begin()
    jobs = []
    while not should_stop():
        n = len(jobs)
        first = queue.enqueue("operator.mul", n, 2)
        second = queue.enqueue("operator.mul", n + 1, 2, depends_on=first)
        assert second.latest_result(timeout=30), f"job {n + 1} did not finish"
        jobs += [first, second]
    for n, job in enumerate(jobs):
        assert [result.return_value for result in job.results()] == [2 * n], "each job must run exactly once"
    assert queue.count == queue.failed_job_registry.count == 0
finally:
    # An orderly shutdown can take a minute: RQ unsubscribes before it stops its listener, which may then wait again.
    worker.kill()
    worker.wait()
print(f"{len(jobs)} jobs")
