"""Concurrent bank transfers under faults, and the audit that follows them.

Each transfer is one transaction that changes two balances and increments its own ledger entry. An entry above 1
shows a transfer that was applied twice, and the entries together determine every balance.
"""

import itertools
import random
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from .patterns import ConformanceError, Json, brief

_OPENING_BALANCE = 1000
_PROGRESS_TIMEOUT = 90


@dataclass(frozen=True)
class _Transfer:
    source: str
    target: str
    amount: int
    outcome: str


class Bank:
    def __init__(self, step: Json, call: Callable[[Json], Json]) -> None:
        self._step = step
        self._call = call
        self._prefix: str = step["prefix"]
        self._accounts = [f"{self._prefix}account/{number}" for number in range(step["accounts"])]
        self._transfers: dict[str, _Transfer] = {}
        self._committed = 0
        self._progress = threading.Condition()
        self._stop = threading.Event()

    def run(self, execute: Callable[[Json], None]) -> str:
        """Executes each step in `during` while transfers are running. Returns a summary."""
        opening = [{"op": "put", "key": key, "value": str(_OPENING_BALANCE)} for key in self._accounts]
        self._require({"op": "txn", "then": opening})
        with ThreadPoolExecutor(self._step["workers"]) as threads:
            workers = [threads.submit(self._work, number) for number in range(self._step["workers"])]
            try:
                for step in self._step["during"]:
                    execute(step)
                    self._await_transfers()
                    self._check_sum()
            finally:
                self._stop.set()
                for worker in workers:
                    worker.result()
        self._audit()
        unknown = sum(transfer.outcome == "unknown" for transfer in self._transfers.values())
        return f"{self._committed} of {len(self._transfers)} transfers committed, {unknown} unknown"

    def _work(self, worker: int) -> None:
        generator = random.Random(worker)
        for number in itertools.count():
            if self._stop.is_set():
                return
            source, target = generator.sample(self._accounts, 2)
            amount = generator.randint(1, 99)
            name = f"{worker}-{number}"
            body = [
                {"op": "add", "key": source, "by": str(-amount)},
                {"op": "add", "key": target, "by": str(amount)},
                {"op": "add", "key": f"{self._prefix}ledger/{name}", "by": "1"},
                # This key is never read, so a `lose` step that matches it hits only commits.
                {"op": "put", "key": f"{self._prefix}receipt/{name}", "value": str(amount)},
            ]
            error = self._call({"op": "transaction", "body": body}).get("error")
            with self._progress:
                self._transfers[name] = _Transfer(source, target, amount, error["outcome"] if error else "committed")
                self._committed += not error
                self._progress.notify_all()

    def _await_transfers(self) -> None:
        with self._progress:
            goal = self._committed + self._step["transfers_per_step"]
            if not self._progress.wait_for(lambda: self._committed >= goal, _PROGRESS_TIMEOUT):
                raise ConformanceError("the transfers have stopped committing")

    def _check_sum(self) -> None:
        total = sum(self._read(f"{self._prefix}account/").values())
        if total != _OPENING_BALANCE * len(self._accounts):
            raise ConformanceError(f"a snapshot shows a total balance of {total}")

    def _audit(self) -> None:
        rows = self._read(self._prefix)
        balances = dict.fromkeys(self._accounts, _OPENING_BALANCE)
        for name, transfer in self._transfers.items():
            applied = rows.get(f"{self._prefix}ledger/{name}", 0)
            if applied not in {"committed": [1], "nothing_changed": [0], "unknown": [0, 1]}[transfer.outcome]:
                raise ConformanceError(
                    f"transfer {name} was reported as {transfer.outcome}, but applied {applied} times"
                )
            balances[transfer.source] -= applied * transfer.amount
            balances[transfer.target] += applied * transfer.amount
        stored = {key: rows.get(key) for key in self._accounts}
        if stored != balances:
            raise ConformanceError(f"the balances are {brief(stored)}, but the ledger implies {brief(balances)}")

    def _read(self, prefix: str) -> dict[str, int]:
        rows = self._require({"op": "range", "range": {"prefix": prefix}})["rows"]
        return {row["key"]: int(row["value"]) for row in rows}

    def _require(self, request: Json) -> Json:
        response = self._call(request)
        if response.get("error"):
            raise ConformanceError(f"the bank's {request['op']} failed: {brief(response)}")
        return response
