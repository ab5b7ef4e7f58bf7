"""RQ: jobs, some of which wait for others, queued at one node and done by a worker at another."""

import subprocess
import sys

import redis
from rq import Queue

from doors import DOORS, begin, is_over, url

# To wait for a result is one blocking read, which redis-py gives five seconds unless told.
queue = Queue("work", connection=redis.from_url(url(DOORS[0], 5), socket_timeout=40))
worker = subprocess.Popen([sys.executable, "-m", "rq.cli", "worker", "work", "--quiet", "--url", url(DOORS[-1], 5)])
try:
    assert queue.enqueue("operator.neg", 1).latest_result(timeout=30).return_value == -1
    begin()
    jobs = []
    while not is_over():
        n = len(jobs)
        first = queue.enqueue("operator.mul", n, 2)
        second = queue.enqueue("operator.mul", n + 1, 2, depends_on=first)
        assert second.latest_result(timeout=30), f"job {n + 1} is not done"
        jobs += [first, second]
    for n, job in enumerate(jobs):
        assert [result.return_value for result in job.results()] == [2 * n], "each job is done once"
    assert queue.count == queue.failed_job_registry.count == 0
finally:
    worker.terminate()
    worker.wait()
print(f"{len(jobs)} jobs")
