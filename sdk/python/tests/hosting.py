"""Checks the client in the process models of web servers, against the node that `NODENOMAD_CONTEXT` names.

Each case runs in a new interpreter, because neither a monkey patch nor gRPC's state after a fork can be undone.
"""

import asyncio
import os
import subprocess
import sys
import traceback
from collections.abc import Callable

import nodenomad as nn
from nodenomad import aio

CHILDREN = 3
WATCHES = 20
GREENLETS = 50


def in_children(work: Callable[[], object]) -> None:
    for _ in range(CHILDREN):
        if (child := os.fork()) == 0:
            try:
                work()
            except BaseException:
                traceback.print_exc()
                os._exit(1)
            os._exit(0)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


def open_stream(db: nn.Client) -> None:
    """Calls until this thread has a `Multiplex` stream."""
    while not any(gateway.multiplexer._stream() for gateway in db._pool._gateways.values()):
        db.get("unused")


def fork_before_the_first_call() -> None:
    db = nn.connect()
    jobs = db.list("unused/jobs")
    in_children(lambda: (db.incr("unused/n"), jobs.push("job")))
    assert (db.incr("unused/n").value, len(list(jobs.items()))) == (CHILDREN + 1, CHILDREN)


def fork_with_asyncio() -> None:
    db = aio.connect()
    in_children(lambda: asyncio.run(db.incr("aio/n")))
    assert asyncio.run(db.incr("aio/n")).value == CHILDREN + 1


def fork_after_a_call() -> None:
    def count_and_close() -> None:
        with db:
            open_stream(db)
            db.incr("used/n")

    db = nn.connect()
    open_stream(db)
    db.incr("used/n")
    in_children(count_and_close)
    assert db.incr("used/n").value == CHILDREN + 2


def a_child_cannot_release_a_lock_of_its_parent() -> None:
    db = nn.connect()
    with db.lock("parent") as lock:

        def release() -> None:
            try:
                lock.release()
            except nn.ClosedError:
                return
            raise AssertionError("the child has released the lock")

        in_children(release)
        assert db.lock_holder("parent")


def watch_in_greenlets(db: nn.Client) -> None:
    import gevent

    prefix = f"gevent/{os.getpid()}/"
    at = db.snapshot()
    watchers = [gevent.spawn(next, db.watch(prefix=prefix, after=at)) for _ in range(WATCHES)]
    # The watchers must be waiting before the write.
    gevent.sleep(0.5)
    ts = db.put(prefix + "1", "v").ts
    assert [watcher.get().ts for watcher in watchers] == WATCHES * [ts]


def share_a_stream_in_greenlets(db: nn.Client) -> None:
    import gevent

    def count(key: str) -> list[int]:
        open_stream(db)
        return [db.incr(key).value for _ in range(5)]

    counters = [gevent.spawn(count, f"counters/{os.getpid()}/{number}") for number in range(GREENLETS)]
    assert [counter.get() for counter in counters] == GREENLETS * [[1, 2, 3, 4, 5]]


def gevent_patches_first() -> None:
    from gevent import monkey

    monkey.patch_all()
    db = nn.connect()
    watch_in_greenlets(db)
    share_a_stream_in_greenlets(db)


def gevent_patches_in_each_worker() -> None:
    from gevent import monkey

    db = nn.connect()

    def worker() -> None:
        monkey.patch_all()
        watch_in_greenlets(db)
        share_a_stream_in_greenlets(db)

    in_children(worker)


CASES = {
    case.__name__: case
    for case in (
        fork_before_the_first_call,
        fork_with_asyncio,
        fork_after_a_call,
        a_child_cannot_release_a_lock_of_its_parent,
        gevent_patches_first,
        gevent_patches_in_each_worker,
    )
}

if __name__ == "__main__":
    if len(sys.argv) > 1:
        CASES[sys.argv[1]]()
    else:
        for name in CASES:
            print(name, flush=True)
            subprocess.run([sys.executable, __file__, name], check=True, timeout=30)
