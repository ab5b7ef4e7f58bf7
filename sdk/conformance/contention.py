"""Lets the SDKs and `nomad lock` contend for one lock, while holders are frozen past their TTL and nodes are killed.

Each holder writes a new key on the condition that it still has the lock. The stored keys must be exactly those whose
writes were reported as done, and their tokens must never decrease in the order of their commits.
"""

import argparse
import collections
import contextlib
import functools
import itertools
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Literal, Protocol

from harness.cluster import Cluster
from harness.command import Fixture, parse_arguments, run_test
from harness.contexts import write_context
from harness.launcher import wait_until
from harness.patterns import ConformanceError, Json, brief
from harness.runner import Runner

LOCK = "contended"
# The writes are in another shard than the lock.
LEDGER = "ledger/"
# The minimum of `nomad lock`.
TTL_SECONDS = 5
HOLD_SECONDS = 0.1
# After each fault, every contender must write in this many turns.
TURNS_PER_ROUND = 2
# With a fair queue, all shares are equal. A contender misses turns while it is frozen, or starts a process.
SHARE_MIN = 0.25

Outcome = Literal["done", "refused", "unknown"]


@dataclass(frozen=True)
class Write:
    contender: str
    key: str
    token: int
    outcome: Outcome


@dataclass(frozen=True)
class Holder:
    token: int
    # The process that renews the lock.
    pid: int
    # The ways to write a key with this token.
    writers: list[Callable[[str], Outcome]]
    # Whether a child of that process does the writing.
    can_write_while_frozen: bool
    has_noticed_loss: Callable[[], bool]


class Contender(Protocol):
    name: str

    def hold(self) -> contextlib.AbstractContextManager[Holder]: ...


class SdkContender:
    def __init__(self, runner: Runner) -> None:
        self.name = runner.language
        self._runner = runner
        runner.require({"op": "connect"})

    @contextlib.contextmanager
    def hold(self) -> Iterator[Holder]:
        token = self._runner.require({"op": "lock", "lease": LOCK, "name": LOCK, "ttl_ms": TTL_SECONDS * 1000})["token"]
        yield Holder(int(token), self._runner.pid, [self._conditional, self._optimistic], False, self._has_noticed_loss)
        self._runner.require({"op": "release", "lease": LOCK})

    def _conditional(self, key: str) -> Outcome:
        put = {"op": "put", "key": key, "value": self.name}
        return "done" if self._runner.require({"op": "txn", "fence": LOCK, "then": [put]})["done"] else "refused"

    def _optimistic(self, key: str) -> Outcome:
        body: list[Json] = [{"op": "fence", "lease": LOCK}, {"op": "put", "key": key, "value": self.name}]
        error = self._runner.call({"op": "transaction", "body": body}).get("error")
        if error and error.get("type") != "lock_lost":
            raise ConformanceError(f"{self.name}: a fenced transaction failed: {brief(error)}")
        return "refused" if error else "done"

    def _has_noticed_loss(self) -> bool:
        return bool(self._runner.require({"op": "lost", "lease": LOCK, "wait_ms": TTL_SECONDS * 1000})["lost"])


class CommandContender:
    """Runs `nomad lock` with a shell that prints its token, and then executes each line of its input as a script."""

    name = "nomad lock"
    _SHELL = """
        echo "$NODENOMAD_LOCK_FENCE"
        while read -r script; do echo "$(echo "$script" | "$0" txn run - --output=jsonl)"; done
    """
    _EXIT_LOCK_LOST = 6

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._line = [*cluster.client_line(), "lock", LOCK, f"--ttl={TTL_SECONDS}s", "--"]
        self._line += ["sh", "-c", self._SHELL, str(cluster.nomad)]
        self._process: subprocess.Popen[bytes] | None = None

    @contextlib.contextmanager
    def hold(self) -> Iterator[Holder]:
        pipe, environment = subprocess.PIPE, self._cluster.environment
        with (
            open(self._cluster.directory / "lock.log", "ab") as log,
            subprocess.Popen(self._line, bufsize=0, stdin=pipe, stdout=pipe, stderr=log, env=environment) as process,
        ):
            self._process = process
            assert process.stdout
            token = process.stdout.readline()
            if not token:
                raise ConformanceError(f"`nomad lock` exited with {process.wait()} before it had the lock")
            write = functools.partial(self._write, process)
            yield Holder(int(token), process.pid, [write], True, lambda: process.wait() == self._EXIT_LOCK_LOST)
        if process.returncode not in (0, self._EXIT_LOCK_LOST):
            raise ConformanceError(f"`nomad lock` exited with {process.returncode}")

    def kill(self) -> None:
        if self._process:
            self._process.kill()

    def _write(self, process: subprocess.Popen[bytes], key: str) -> Outcome:
        assert process.stdin
        assert process.stdout
        with contextlib.suppress(BrokenPipeError):
            process.stdin.write(f'if "$NODENOMAD_LOCK_KEY" == "$NODENOMAD_LOCK_HOLDER" then put {key} v end\n'.encode())
        # There is no result if the script has failed, or if a lost lock has ended the shell.
        report = json.loads(process.stdout.readline().strip() or "{}")
        if "results" not in report:
            return "unknown"
        return "done" if report["results"][0]["held"] else "refused"


class Contest:
    def __init__(self, fixture: Fixture, cluster: Cluster, contenders: list[Contender]) -> None:
        self._fixture = fixture
        self._cluster = cluster
        self._names = [contender.name for contender in contenders]
        self._numbers = itertools.count()
        self._writes: list[Write] = []
        self._stale_writes = 0
        # The contender that freezes in its next turn, and the same contender while it is frozen.
        self._victim: str | None = None
        self._frozen: str | None = None
        self._stop = threading.Event()
        fixture.cleanup.callback(self._stop.set)
        for contender in contenders:
            fixture.spawn(functools.partial(self._contend, contender))

    def run(self) -> None:
        self._await_turns()
        for number, name in enumerate(self._names):
            self._round(name, kill_first=number % 2 == 1)
        self._stop.set()
        self._fixture.join()
        self._audit()

    def _round(self, name: str, *, kill_first: bool) -> None:
        """Kills the leader of the lock's shard, either among the hand-overs or while the holder is frozen."""
        began = time.monotonic()
        leader = self._cluster.leader(f"/locks/{LOCK}")
        if kill_first:
            self._cluster.kill([leader])
        self._victim = name
        self._fixture.wait(f"{name} to get the lock", lambda: self._frozen == name or self._victim is None)
        if not kill_first:
            self._cluster.kill([leader])
        self._fixture.wait(f"a successor of the frozen {name}", lambda: self._victim is None)
        self._cluster.restart()
        self._await_turns()
        print(f"{time.monotonic() - began:5.1f} s  froze {name}, and killed {leader}", flush=True)

    def _contend(self, contender: Contender) -> None:
        while not self._stop.is_set():
            with contender.hold() as holder:
                self._write(contender, holder)
                if self._victim == contender.name:
                    self._freeze(contender, holder)
                    self._victim = None
                time.sleep(HOLD_SECONDS)

    def _write(self, contender: Contender, holder: Holder) -> list[Outcome]:
        outcomes = []
        for write in holder.writers:
            key = f"{LEDGER}{next(self._numbers)}"
            outcomes.append(write(key))
            self._writes.append(Write(contender.name, key, holder.token, outcomes[-1]))
        return outcomes

    def _freeze(self, contender: Contender, holder: Holder) -> None:
        os.kill(holder.pid, signal.SIGSTOP)
        try:
            self._frozen = contender.name
            self._stop.wait(TTL_SECONDS)
            wait_until("a write with a higher token", lambda: self._stop.is_set() or self._is_superseded(holder))
            # `nomad lock` ends its command as soon as it resumes.
            outcomes = self._write(contender, holder) if holder.can_write_while_frozen else None
        finally:
            os.kill(holder.pid, signal.SIGCONT)
        outcomes = outcomes or self._write(contender, holder)
        if set(outcomes) != {"refused"}:
            raise ConformanceError(f"{contender.name}: the writes with an old token had the outcomes {outcomes}")
        if not holder.has_noticed_loss():
            raise ConformanceError(f"{contender.name} did not signal the loss of the lock")
        self._stale_writes += len(outcomes)

    def _is_superseded(self, holder: Holder) -> bool:
        return any(write.outcome == "done" and write.token > holder.token for write in self._writes)

    def _count_turns(self) -> collections.Counter[str]:
        turns = {(write.contender, write.token) for write in self._writes if write.outcome == "done"}
        return collections.Counter(name for name, _ in turns)

    def _await_turns(self) -> None:
        before = self._count_turns()
        for name in self._names:
            self._fixture.wait(
                f"the turns of {name}", functools.partial(self._has_turns, name, before[name] + TURNS_PER_ROUND)
            )

    def _has_turns(self, name: str, count: int) -> bool:
        return self._count_turns()[name] >= count

    def _audit(self) -> None:
        rows = [json.loads(line) for line in self._cluster.command("range", LEDGER, "--output=jsonl").splitlines()]
        committed_at = {row["key"]: row["ts"] for row in rows}
        for write in self._writes:
            if write.outcome == ("refused" if write.key in committed_at else "done"):
                raise ConformanceError(f"the stored keys contradict {write}")
        applied = sorted((w for w in self._writes if w.key in committed_at), key=lambda write: committed_at[write.key])
        for earlier, later in itertools.pairwise(applied):
            is_same_turn = (later.token, later.contender) == (earlier.token, earlier.contender)
            if later.token <= earlier.token and not is_same_turn:
                raise ConformanceError(f"{later} was committed after {earlier}")
        turns = self._count_turns()
        print(f"turns: {', '.join(f'{name} {turns[name]}' for name in self._names)}")
        print(f"{len(applied)} writes were applied in token order, and {self._stale_writes} with old tokens refused")
        if min(turns.values()) < SHARE_MIN * max(turns.values()):
            raise ConformanceError("a contender has had too few turns")


def run(fixture: Fixture) -> None:
    cluster = fixture.cluster(3, [LEDGER])
    exported = cluster.export_context()
    cluster.wait_for_token(exported["token"])
    context = write_context(fixture.directory / "sdk.toml", exported)
    command = CommandContender(cluster)
    fixture.cleanup.callback(command.kill)
    sdks = [SdkContender(fixture.runner(language, context)) for language in fixture.languages]
    Contest(fixture, cluster, [*sdks, command]).run()


if __name__ == "__main__":
    sys.exit(run_test(parse_arguments(argparse.ArgumentParser(description=__doc__)), run))
