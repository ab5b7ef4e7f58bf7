"""Runs the code of docs/recipes.md against the empty cluster in `NODENOMAD_CONTEXT`. `.ci/sdks recipes` starts it."""

import contextlib
import re
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any


def load_page() -> SimpleNamespace:
    page = (Path(__file__).parents[3] / "docs/recipes.md").read_text()
    names: dict[str, Any] = {}
    exec("\n".join(re.findall(r"^```python\n(.*?)^```", page, re.DOTALL | re.MULTILINE)), names)
    return SimpleNamespace(**names)


def concurrently(call: Callable[[int], Any], count: int) -> list[Any]:
    with ThreadPoolExecutor(16) as threads:
        return list(threads.map(call, range(count)))


def crash(*_: object) -> None:
    raise InterruptedError


def check_stock(page: SimpleNamespace) -> None:
    page.db.put("stock/tea", "45")
    results = concurrently(lambda n: page.buy(f"{n:02}", "tea", "ann"), 64)
    assert (results.count("ordered"), results.count("sold out")) == (45, 19), results
    assert (page.db.get("stock/tea").value, page.db.count(prefix="order/")) == (b"0", 45)


def check_idempotent_requests(page: SimpleNamespace) -> None:
    page.db.put("stock/cup", "1")
    assert concurrently(lambda _: page.buy_once("r1", "cup", "bob"), 16) == ["ordered"] * 16
    assert (page.db.get("stock/cup").value, page.db.count(prefix="order/")) == (b"0", 46)


def check_outbox(page: SimpleNamespace) -> None:
    sent: list[bytes] = []
    with contextlib.suppress(InterruptedError):
        page.send_confirmations(crash)
    for _ in range(2):
        page.send_confirmations(lambda key, _: sent.append(key))
    assert sorted(sent) == [row.key for row in page.db.range(prefix="order/")], sent


def check_work_queue(page: SimpleNamespace) -> None:
    concurrently(lambda n: page.enqueue(f"mail/{n}", str(n)), 30)
    with contextlib.suppress(InterruptedError):
        page.work_once(crash, lease=0.2)
    done: list[bytes] = []

    def work(_: int) -> None:
        deadline = time.monotonic() + 30
        while page.db.count(prefix="job/") and time.monotonic() < deadline:
            page.work_once(done.append)

    concurrently(work, 4)
    assert sorted(map(int, done)) == list(range(30)), done


def check_pages(page: SimpleNamespace) -> None:
    rows: list[Any] = []
    while more := page.orders_after(rows[-1].key if rows else None):
        rows += more
    assert rows == list(page.db.range(prefix="order/"))
    latest: list[Any] = []
    while more := page.latest_orders("ann", latest[-1] if latest else None):
        latest += more
    assert len(latest) == 45
    assert latest == page.latest_orders("ann", size=100)


if __name__ == "__main__":
    recipes = load_page()
    for check in (check_stock, check_idempotent_requests, check_outbox, check_work_queue, check_pages):
        check(recipes)
        print(check.__name__, "passed")
    recipes.db.close()
