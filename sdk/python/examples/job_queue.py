"""A job queue whose workers count the words in files. A job survives the crash of its worker.

    export NODENOMAD_CONTEXT=app.toml
    python job_queue.py submit *.md
    python job_queue.py work --drain     # start as many as you like
    python job_queue.py results

Without a command, it submits this file, works on it, and checks the result.

A worker claims a job with a lease, which is a key with a time to live. If the worker dies, the lease expires and
another worker takes the job. A transaction stores the result only if the lease is still held, so each job counts once.
"""

import argparse
import functools
import uuid
from pathlib import Path

import nodenomad

JOBS, LEASES, RESULTS, TOTAL = b"queue/jobs/", b"queue/leases/", b"queue/results/", b"queue/total"
LEASE_SECONDS = 30


def submit(client: nodenomad.Client, files: list[Path]) -> None:
    with client.batch() as batch:
        for file in files:
            batch.put(JOBS + str(file).encode(), file.read_bytes())
    print(f"submitted {batch.applied} jobs")


def finish(txn: nodenomad.Transaction, name: bytes, lease: int, job: nodenomad.Row, words: int) -> bool:
    held = txn.get(LEASES + name)
    if held is None or held.ts != lease:
        return False
    txn.delete(LEASES + name)
    if txn.get(job.key) != job:
        return False  # The job was finished or submitted again after this worker had read it.
    total, previous = txn.get(TOTAL), txn.get(RESULTS + name)
    txn.put(TOTAL, str(words + (int(total.value) if total else 0) - (int(previous.value) if previous else 0)))
    txn.put(RESULTS + name, str(words))
    txn.delete(job.key)
    return True


def work(client: nodenomad.Client, drain: bool) -> None:
    worker = uuid.uuid4().hex
    while True:
        at = client.snapshot()
        waiting = False
        for job in client.range(prefix=JOBS, at=at):
            waiting = True
            name = job.key.removeprefix(JOBS)
            if lease := client.put(LEASES + name, worker, ttl=LEASE_SECONDS, condition=nodenomad.Exists(False)):
                words = len(job.value.split())
                if client.transaction(functools.partial(finish, name=name, lease=lease.ts, job=job, words=words)):
                    print(f"finished {name.decode()}")
        if drain and not waiting:
            return
        # Waits for a new job or an expired lease. Starting at the snapshot ensures that no change is missed.
        with client.watch(prefix="queue/", after=at) as watch:
            next(watch)


def results(client: nodenomad.Client) -> None:
    at = client.snapshot()
    for row in client.range(prefix=RESULTS, at=at):
        print(f"{int(row.value):8} {row.key.removeprefix(RESULTS).decode()}")
    total = client.get(TOTAL, at=at)
    print(f"{int(total.value) if total else 0:8} total")


def check(client: nodenomad.Client) -> None:
    file = Path(__file__)
    submit(client, [file])
    work(client, drain=True)
    result = client.get(RESULTS + str(file).encode())
    assert result is not None
    assert int(result.value) == len(file.read_bytes().split()), result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command")
    commands.add_parser("submit").add_argument("files", nargs="+", type=Path)
    commands.add_parser("work").add_argument("--drain", action="store_true", help="exit when the queue is empty")
    commands.add_parser("results")
    arguments = parser.parse_args()
    try:
        with nodenomad.connect() as client:
            if arguments.command == "submit":
                submit(client, arguments.files)
            elif arguments.command == "work":
                work(client, arguments.drain)
            elif arguments.command == "results":
                results(client)
            else:
                check(client)
    except nodenomad.Error as error:
        parser.exit(1, f"error: {error}\n")


if __name__ == "__main__":
    main()
