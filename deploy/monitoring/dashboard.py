#!/usr/bin/env python3
"""Prints the Grafana dashboard. After a change, run `./dashboard.py > dashboard.json` in this folder."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import count
from typing import Any

SOURCE = {"type": "prometheus", "uid": "${datasource}"}
CLUSTER = 'job="$job"'
NODES = f'{CLUSTER}, instance=~"$instance"'
# The other operations are long polls and administration, whose latency says nothing about the cluster.
KEY_OPERATIONS = 'operation=~"get|range|write|commit"'
# The other codes are redirects, or errors of the client.
SERVER_FAILURES = 'code=~"internal|busy|full"'
LEADERLESS = 'kind="shard_without_leader"'
GRID_WIDTH = 24


def metric(name: str, *matchers: str, scope: str = NODES) -> str:
    return f"{name}{{{', '.join([scope, *matchers])}}}"


def rate(name: str, by: str, *matchers: str, scope: str = NODES) -> str:
    return f"sum by ({by}) (rate({metric(name, *matchers, scope=scope)}[$__rate_interval]))"


def quantile(fraction: float, name: str, by: str, *matchers: str, scope: str = NODES) -> str:
    return f"histogram_quantile({fraction}, {rate(f'{name}_bucket', f'{by}, le', *matchers, scope=scope)})"


def by_node(expression: str, suffix: str = "") -> dict[str, str]:
    return {f"{{{{instance}}}} {suffix}".strip(): expression}


@dataclass(frozen=True)
class Stat:
    """The current value for the whole cluster. It turns red at `alarm`."""

    title: str
    description: str
    unit: str
    query: str
    alarm: float | None = None

    def panel(self) -> dict[str, Any]:
        steps: list[dict[str, Any]] = [{"color": "text" if self.alarm is None else "green", "value": None}]
        if self.alarm is not None:
            steps.append({"color": "red", "value": self.alarm})
        return {
            "type": "stat",
            # An instant query shows "No data" during an outage, where a range query would show the last good value.
            "targets": [{"refId": "A", "expr": self.query, "instant": True}],
            "fieldConfig": {
                "defaults": {"unit": self.unit, "thresholds": {"mode": "absolute", "steps": steps}},
                "overrides": [],
            },
            "options": {"colorMode": "value", "graphMode": "none", "reduceOptions": {"calcs": ["last"]}},
        }


@dataclass(frozen=True)
class Graph:
    """`queries` maps legends to expressions. A legend that ends in `limit` is drawn as a dashed line."""

    title: str
    description: str
    unit: str
    queries: dict[str, str]

    def panel(self) -> dict[str, Any]:
        targets = [
            {"refId": chr(ord("A") + index), "expr": query, "legendFormat": legend}
            for index, (legend, query) in enumerate(self.queries.items())
        ]
        dashed = [{"id": "custom.lineStyle", "value": {"fill": "dash", "dash": [10, 10]}}]
        overrides = [
            {"matcher": {"id": "byFrameRefID", "options": target["refId"]}, "properties": dashed}
            for target in targets
            if target["legendFormat"].endswith("limit")
        ]
        return {
            "type": "timeseries",
            "targets": targets,
            "fieldConfig": {"defaults": {"unit": self.unit, "min": 0}, "overrides": overrides},
            "options": {"tooltip": {"mode": "multi", "sort": "desc"}},
        }


NOW = [
    Stat("Nodes up", "Nodes that Prometheus can scrape.", "none", f"sum({metric('up', scope=CLUSTER)})"),
    Stat(
        "Shards without a leader",
        "These shards serve no writes. Run `nomad doctor`.",
        "none",
        # Only the meta leader counts the shards whose nodes are all down.
        f"max({metric('nodenomad_cluster_problems', LEADERLESS, scope=CLUSTER)})"
        f" or sum(sum by (shard) ({metric('nodenomad_shard_leader', scope=CLUSTER)}) == bool 0)",
        alarm=1,
    ),
    Stat(
        "Under-replicated shards",
        "There is no value while the meta shard has no leader. Run `nomad shard ls`.",
        "none",
        f"max({metric('nodenomad_shards_under_replicated', scope=CLUSTER)})",
        alarm=1,
    ),
    Stat(
        "Requests",
        "Reads, writes and commits.",
        "reqps",
        rate("nodenomad_request_seconds_count", "job", KEY_OPERATIONS, scope=CLUSTER),
    ),
    Stat(
        "Failures",
        "Requests that failed with `internal`, `busy` or `full`.",
        "reqps",
        rate("nodenomad_request_failures_total", "job", SERVER_FAILURES, scope=CLUSTER),
        alarm=0.01,
    ),
    Stat(
        "Latency, p99",
        "Reads, writes and commits.",
        "s",
        quantile(0.99, "nodenomad_request_seconds", "job", KEY_OPERATIONS, scope=CLUSTER),
        alarm=0.15,
    ),
]

CLIENTS = [
    Graph(
        "Requests",
        "Includes failed requests.",
        "reqps",
        {"{{operation}}": rate("nodenomad_request_seconds_count", "operation")},
    ),
    Graph(
        "Latency, p50",
        "Measured on the node, without the client's network.",
        "s",
        {"{{operation}}": quantile(0.5, "nodenomad_request_seconds", "operation", KEY_OPERATIONS)},
    ),
    Graph(
        "Latency, p99",
        "If it is high, check the fsync and append latencies, and then the CPU.",
        "s",
        {"{{operation}}": quantile(0.99, "nodenomad_request_seconds", "operation", KEY_OPERATIONS)},
    ),
    Graph(
        "Failures",
        "`not_leader` and `wrong_shard` are normal after an election or a migration. Clients retry them.",
        "reqps",
        {"{{code}}": rate("nodenomad_request_failures_total", "code")},
    ),
    Graph(
        "Requests in flight",
        "At the limit, new requests fail with `busy`.",
        "short",
        by_node(metric("nodenomad_requests_in_flight")),
    ),
    Graph(
        "Client connections",
        "A steady rise means that a client leaks connections.",
        "short",
        {
            "native": "sum({})".format(metric("nodenomad_connections", 'class="client"')),
            "HTTP": f"sum({metric('nodenomad_http_connections')})",
            "Redis": f"sum({metric('nodenomad_redis_connections')})",
        },
    ),
]

DISK = [
    Graph(
        "Fsync latency, p99",
        "No write is acknowledged faster than this. Above 100 ms, elections may follow.",
        "s",
        by_node(quantile(0.99, "nodenomad_wal_sync_seconds", "instance")),
    ),
    Graph(
        "Log batch size",
        "The mean number of bytes that share one fsync.",
        "bytes",
        by_node(" / ".join(rate(f"nodenomad_wal_batch_bytes_{part}", "instance") for part in ("sum", "count"))),
    ),
    Graph(
        "Free disk space",
        "Below the limit, the node refuses writes that add data. The log has its own disk only with `--wal-dir`.",
        "bytes",
        by_node(metric("nodenomad_disk_free_bytes"), "data")
        | by_node(metric("nodenomad_wal_disk_free_bytes"), "log")
        | {"limit": f"max({metric('nodenomad_disk_reserve_bytes')})"},
    ),
    Graph(
        "Memtables",
        "Unflushed writes. Above the limit, the node delays new writes.",
        "bytes",
        by_node(metric("nodenomad_memtable_bytes")) | {"limit": f"min({metric('nodenomad_memtable_limit_bytes')})"},
    ),
    Graph(
        "Write backpressure",
        "How long a write waits so that flushes and compactions can keep up.",
        "s",
        by_node(metric("nodenomad_write_pace_seconds")),
    ),
    Graph(
        "Flushes",
        "Memtable bytes written to the shards' files.",
        "Bps",
        by_node(rate("nodenomad_flushed_bytes_total", "instance")),
    ),
    Graph(
        "Compaction backlog",
        "The size of the runs that are due to be merged.",
        "bytes",
        by_node(metric("nodenomad_compaction_backlog_bytes")),
    ),
    Graph(
        "Deepest stack of runs",
        "From 12 runs, the node throttles writes. At 24, the replica waits for a compaction.",
        "short",
        by_node(metric("nodenomad_run_stack_depth")),
    ),
]

RAFT = [
    Graph(
        "Append latency, p99",
        "The round trip from this leader to a follower, including the follower's fsync.",
        "s",
        by_node(quantile(0.99, "nodenomad_raft_append_seconds", "instance")),
    ),
    Graph(
        "Read round latency, p99",
        "The time in which a quorum confirms this leader for linearizable reads.",
        "s",
        by_node(quantile(0.99, "nodenomad_read_round_seconds", "instance")),
    ),
    Graph(
        "Elections per minute",
        "Unless a node has stopped, elections indicate CPU starvation, a slow disk or packet loss.",
        "short",
        by_node(f"60 * {rate('nodenomad_raft_elections_total', 'instance')}"),
    ),
    Graph("Leaders", "The shards that each node leads.", "short", by_node(metric("nodenomad_leaders"))),
    Graph(
        "Replicas",
        "Nodes of the same weight have about the same number.",
        "short",
        by_node(metric("nodenomad_replicas")),
    ),
    Graph(
        "Snapshots received",
        "A migration is in progress, or a node has fallen far behind.",
        "Bps",
        by_node(rate("nodenomad_snapshot_bytes_total", "instance", 'direction="received"')),
    ),
]

MACHINE = [
    Graph("CPU", "100% is one core.", "percentunit", by_node(rate("process_cpu_seconds_total", "instance"))),
    Graph("Memory", "Resident memory of the node.", "bytes", by_node(metric("process_resident_memory_bytes"))),
    Graph(
        "Network",
        "QUIC traffic with nodes and native clients.",
        "Bps",
        by_node(rate("nodenomad_network_bytes_total", "instance, direction"), "{{direction}}"),
    ),
    Graph(
        "Dropped datagrams",
        "The socket's buffer overflowed. Raise `net.core.rmem_max`, or give the node more CPU.",
        "pps",
        by_node(rate("nodenomad_udp_dropped_total", "instance")),
    ),
    Graph(
        "Clock lag",
        "How far the machine's clock is behind the cluster's time.",
        "s",
        by_node(metric("nodenomad_clock_ahead_seconds")),
    ),
    Graph(
        "Open files",
        "The share of the limit that is in use.",
        "percentunit",
        by_node(f"{metric('process_open_fds')} / {metric('process_max_fds')}"),
    ),
]

# The title, the panels, and the width and height of each panel.
ROWS: list[tuple[str, Sequence[Stat | Graph], int, int]] = [
    ("Now", NOW, 4, 4),
    ("Clients", CLIENTS, 8, 7),
    ("Disk", DISK, 8, 7),
    ("Raft", RAFT, 8, 7),
    ("Machine", MACHINE, 8, 7),
]


def panels() -> list[dict[str, Any]]:
    result: list[dict[str, Any]] = []
    ids, top = count(1), 0
    for title, row, width, height in ROWS:
        position = {"x": 0, "y": top, "w": GRID_WIDTH, "h": 1}
        result.append(
            {"id": next(ids), "type": "row", "title": title, "collapsed": False, "gridPos": position, "panels": []}
        )
        for index, item in enumerate(row):
            line, x = divmod(index * width, GRID_WIDTH)
            position = {"x": x, "y": top + 1 + line * height, "w": width, "h": height}
            heading = {"id": next(ids), "title": item.title, "description": item.description}
            result.append({**heading, "gridPos": position, "datasource": SOURCE, **item.panel()})
        top = position["y"] + height
    return result


def label_variable(label: str, title: str, selector: str) -> dict[str, Any]:
    query = f"label_values({selector}, {label})"
    # `refresh` 2 reloads the values when the time range changes, and `sort` 1 is alphabetical.
    return {
        "name": label,
        "label": title,
        "type": "query",
        "datasource": SOURCE,
        "query": query,
        "refresh": 2,
        "sort": 1,
    }


def dashboard() -> dict[str, Any]:
    all_nodes = {"multi": True, "includeAll": True, "allValue": ".*", "current": {"text": "All", "value": "$__all"}}
    restarts = {
        "name": "Restarts",
        "datasource": SOURCE,
        "enable": True,
        "iconColor": "orange",
        # Grafana takes the time of each mark from the value, in milliseconds.
        "expr": f"{metric('process_start_time_seconds')} * 1000",
        "useValueForTime": True,
        "titleFormat": "{{instance}} started",
    }
    return {
        "uid": "nodenomad",
        "title": "NodeNomad",
        "schemaVersion": 39,
        "graphTooltip": 1,
        "refresh": "30s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {
            "list": [
                {"name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus"},
                label_variable("job", "Cluster", "nodenomad_build_info"),
                label_variable("instance", "Node", metric("up", scope=CLUSTER)) | all_nodes,
            ]
        },
        "annotations": {"list": [restarts]},
        "panels": panels(),
    }


if __name__ == "__main__":
    print(json.dumps(dashboard(), indent=2))
