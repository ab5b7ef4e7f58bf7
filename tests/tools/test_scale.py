"""The requests of the console stay small and quick with many keys and many shards."""

import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from cluster import Cluster
from launcher import IS_FULL_SCALE, wait_until

KEYS = 5_000_000 if IS_FULL_SCALE else 20_000
SHARDS = 3_000 if IS_FULL_SCALE else 30
# A scan of all keys at full scale takes far longer.
SECONDS_MAX = 5


def timed_get(cluster: Cluster, target: str) -> tuple[Any, int]:
    """Returns the parsed body and its size."""
    start = time.monotonic()
    response = cluster.http.request("GET", target)
    seconds = time.monotonic() - start
    print(f"{target[:70]}: {len(response.body)} B in {seconds * 1000:.0f} ms")
    assert seconds < SECONDS_MAX
    return response.json(), len(response.body)


def test_a_listing_skips_the_keys_of_a_large_folder(cluster: Cluster) -> None:
    for first in range(0, KEYS, 100_000):
        lines = "".join(f'{{"key":"/big/{n:07}","value":"v"}}\n' for n in range(first, min(KEYS, first + 100_000)))
        cluster.http.request("POST", "/v1/batch", lines.encode()).json()
    cluster.http.request("PUT", "/v1/kv?key=/last", b"v").json()

    for order in ("false", "true"):
        page, _ = timed_get(cluster, f"/v1/range?prefix=/&delimiter=/&keys_only=true&reverse={order}")
        assert page["folders"] == [{"prefix": "/big/"}]
        assert [row["key"] for row in page["rows"]] == ["/last"]
    page, _ = timed_get(cluster, "/v1/range?prefix=/big/&delimiter=/&keys_only=true&reverse=true")
    assert [row["key"] for row in page["rows"]] == [f"/big/{KEYS - 1 - n:07}" for n in range(100)]
    assert page["next"]


def test_a_poll_of_many_shards_returns_only_changes(nomad: Path, tmp_path: Path) -> None:
    with ExitStack() as cleanup:
        cluster = Cluster(nomad, tmp_path, cleanup, "--split-at=" + ",".join(f"k{n:04}" for n in range(1, SHARDS)))
        # Until the node has reported all its replicas, every shard can change between two polls.
        wait_until("a healthy cluster", lambda: cluster.http.request("GET", "/v1/cluster").json()["healthy"])
        # The meta shard is counted too.
        assert timed_get(cluster, "/v1/cluster")[0]["shards"] == SHARDS + 1
        first, whole_bytes = timed_get(cluster, "/v1/monitor")
        _, update_bytes = timed_get(cluster, f"/v1/monitor?cursor={first['cursor']}")
        assert update_bytes < whole_bytes < 20_000 + 200 * SHARDS
