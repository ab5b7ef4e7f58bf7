"""Evaluates the alert rules with promtool, and compares them with the manual."""

import json
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from monitoring import MONITORING, dashboard, dashboard_queries, rules
from programs import ROOT, output

# Series, in promtool's notation with one sample a minute. `a+bxn` is a, a+b, ..., and `_` is a missed scrape.
Series = dict[str, str]
DAY = 86400
FSYNC = "nodenomad_wal_sync_seconds"


def series(name: str, values: str, node: str = "n1", job: str = "nodenomad", **labels: str) -> Series:
    matchers = ",".join(f'{label}="{value}"' for label, value in {"job": job, "instance": node, **labels}.items())
    return {f"{name}{{{matchers}}}": values}


def nodes(name: str, *values: str, job: str = "nodenomad", **labels: str) -> Series:
    parts = (series(name, one, f"n{number}", job, **labels) for number, one in enumerate(values, 1))
    return {key: value for part in parts for key, value in part.items()}


def failures(percent: float, code: str = "busy") -> Series:
    requests = series("nodenomad_request_seconds_count", "0+1000x30", operation="write")
    return requests | series("nodenomad_request_failures_total", f"0+{10 * percent}x30", code=code)


def latency(name: str, seconds: float, percent: float, **labels: str) -> Series:
    """A histogram with the node's buckets, in which `percent` of the events take `seconds`, and the others 1 ms."""
    bounds = [round(0.0001 * 2**doublings, 4) for doublings in range(4, 14)]
    counts = {str(bound): 1000 if seconds <= bound else 1000 - 10 * percent for bound in bounds} | {"+Inf": 1000}
    parts = (
        series(f"{name}_bucket", f"0+{count}x30", "n1", "nodenomad", le=le, **labels) for le, count in counts.items()
    )
    buckets = {key: value for part in parts for key, value in part.items()}
    return buckets | series(f"{name}_count", "0+1000x30", "n1", "nodenomad", **labels)


def leaderless(values: str) -> Series:
    """The meta leader's count of the shards without a leader."""
    return series("nodenomad_cluster_problems", values, kind="shard_without_leader")


def disk(free: str, name: str = "disk") -> Series:
    return series(f"nodenomad_{name}_free_bytes", free) | series("nodenomad_disk_reserve_bytes", "1000x60")


@dataclass(frozen=True)
class Case:
    """At `minute`, the alert fires once for `firing`, and is not even pending for `silent`."""

    alert: str
    minute: int
    firing: Series
    silent: Series
    severity: str = "warn"


# A second, healthy cluster in the same Prometheus must not hide the first one's outage.
OTHER_UP = nodes("up", "1x9", "1x9", "1x9", job="nodenomad-2")
OTHER_LEADER = series("nodenomad_shard_leader", "1x9", job="nodenomad-2", shard="1")
# Shard 1 has a leader, and the series of shard 2 end.
VANISHED_SHARD = series("nodenomad_shard_leader", "1x9", shard="1") | series(
    "nodenomad_shard_leader", "1 stale", "n5", shard="2"
)

CASES = [
    Case("NoMetrics", 6, series("up", "1x9", job="web"), series("up", "0x9"), "page"),
    Case("MajorityDown", 2, nodes("up", "1x9", "0x9", "0x9") | OTHER_UP, nodes("up", "1x9", "1x9", "0x9"), "page"),
    Case(
        "ShardWithoutLeader",
        2,
        nodes("nodenomad_shard_leader", "0x9", "0x9", shard="1") | OTHER_LEADER,
        nodes("nodenomad_shard_leader", "0x9", "1x9", shard="1"),
        "page",
    ),
    Case(
        "NoQuorum",
        2,
        nodes("nodenomad_quorum_reachable", "0x9", "0x9")
        | series("nodenomad_quorum_reachable", "1x9", job="nodenomad-2"),
        nodes("nodenomad_quorum_reachable", "0x9", "1x9"),
        "page",
    ),
    # All nodes of a shard are down, or the shard was merged.
    Case("ShardsUnavailable", 3, VANISHED_SHARD | leaderless("0 1x8"), VANISHED_SHARD | leaderless("0x9"), "page"),
    # A leader without a quorum still claims to lead. A shard that no node leads has its own alert.
    Case(
        "ShardsUnavailable",
        2,
        series("nodenomad_shard_leader", "1x9", shard="1") | leaderless("1x9"),
        series("nodenomad_shard_leader", "0x9", shard="1") | leaderless("1x9"),
        "page",
    ),
    Case(
        "NodeIsolated",
        2,
        nodes("nodenomad_quorum_reachable", "0x9", "1x9", "1x9"),
        nodes("nodenomad_quorum_reachable", "0 1x8", "1x9", "1x9"),
    ),
    Case(
        "LinkDown",
        3,
        series("nodenomad_cluster_problems", "1x9", kind="link_down"),
        series("nodenomad_cluster_problems", "1 0x8", kind="link_down") | leaderless("1x9"),
    ),
    Case(
        "AddressUnreachable",
        3,
        series("nodenomad_cluster_problems", "1x9", kind="address_unreachable"),
        series("nodenomad_cluster_problems", "1 0x8", kind="address_unreachable") | leaderless("1x9"),
    ),
    Case("NodeDown", 6, nodes("up", "1x9", "0x9"), series("up", "1x9") | series("up", "0x9", job="web")),
    Case(
        "ShardsUnderReplicated",
        16,
        # The meta shard's leader changes.
        nodes("nodenomad_shards_under_replicated", "2x7 stale", "_x8 2x9"),
        series("nodenomad_shards_under_replicated", "2x7 0x9"),
    ),
    Case(
        "HistoryCut",
        6,
        series("nodenomad_cluster_problems", "1x9", kind="history_cut"),
        series("nodenomad_cluster_problems", "1x3 0x6", kind="history_cut"),
    ),
    Case(
        "ShardJobStalled",
        6,
        series("nodenomad_cluster_problems", "1x9", kind="job_stalled"),
        series("nodenomad_cluster_problems", "1x3 0x6", kind="job_stalled") | leaderless("1x9"),
    ),
    Case(
        "FrequentElections",
        10,
        series("nodenomad_shard_term", "1+1x10", shard="1"),
        series("nodenomad_shard_term", "50 51 52 53x9", shard="1"),
    ),
    Case(
        "FrequentRestarts",
        5,
        series("process_start_time_seconds", "1 2 3 4x3"),
        series("process_start_time_seconds", "1 2 3x3") | series("process_start_time_seconds", "1+1x5", job="web"),
    ),
    Case(
        "Panic", 5, series("nodenomad_handler_panics_total", "0 0 1x3"), series("nodenomad_handler_panics_total", "1x5")
    ),
    Case(
        "MixedVersions",
        61,
        series("nodenomad_build_info", "1x61", version="1") | series("nodenomad_build_info", "1x61", "n2", version="2"),
        series("nodenomad_build_info", "1x61", version="1")
        | series("nodenomad_build_info", "1x61", job="nodenomad-2", version="2"),
        "info",
    ),
    Case("RequestsFailing", 7, failures(6), failures(4), "page"),
    Case("RequestsFailing", 12, failures(2), failures(0.5) | failures(50, "not_leader")),
    Case(
        "SlowRequests",
        12,
        latency("nodenomad_request_seconds", 0.21, 2, operation="write"),
        latency("nodenomad_request_seconds", 0.21, 0.5, operation="write")
        | latency("nodenomad_request_seconds", 0.103, 100, operation="get")
        | latency("nodenomad_request_seconds", 0.21, 90, operation="changes"),
    ),
    Case(
        "DatagramsDropped",
        16,
        series("nodenomad_udp_dropped_total", "0+100x16"),
        series("nodenomad_udp_dropped_total", "5000+10x16"),
    ),
    Case(
        "DataCorrupt",
        1,
        series("nodenomad_replicas_damaged", "0 1"),
        series("nodenomad_replicas_damaged", "0 0"),
        "page",
    ),
    Case("DataCorrupt", 1, series("nodenomad_wal_damage", "0 1"), series("nodenomad_wal_damage", "0 0"), "page"),
    *(
        Case(
            alert,
            2,
            series("nodenomad_cluster_problems", "1x9", kind=kind),
            series("nodenomad_cluster_problems", "1 0x8", kind=kind) | leaderless("1x9"),
            "page",
        )
        for alert, kind in [
            ("FilesMissing", "files_missing"),
            ("UnlockKeyMissing", "unlock_key_missing"),
            ("SecondCluster", "second_cluster"),
        ]
    ),
    Case(
        "DataCorrupt",
        1,
        series("nodenomad_replicas_damaged", "0 0") | series("nodenomad_recent_damage_events", "0 1"),
        series("nodenomad_recent_damage_events", "1 0"),
        "page",
    ),
    Case("DiskFull", 1, disk("1100 900"), disk("1100 1001"), "page"),
    Case("DiskFull", 1, disk("1100 900", "wal_disk"), disk("1100 1001", "wal_disk"), "page"),
    Case(
        "DiskFull",
        2,
        series("nodenomad_wal_refused_total", "0 0 3"),
        series("nodenomad_wal_refused_total", "3 3 3"),
        "page",
    ),
    Case(
        "DiskHung",
        1,
        series("nodenomad_wal_waiting_seconds", "0 6"),
        series("nodenomad_wal_waiting_seconds", "0 4"),
        "page",
    ),
    Case("DiskFilling", 30, disk("25000-100x30"), disk("29000-100x30")),
    Case("DiskFilling", 30, disk("25000-100x30", "wal_disk"), disk("29000-100x30", "wal_disk")),
    Case(
        "DiskSlow",
        3,
        series("nodenomad_cluster_problems", "1x9", kind="disk_slow"),
        series("nodenomad_cluster_problems", "1 0x8", kind="disk_slow") | leaderless("1x9"),
    ),
    Case("SlowFsync", 12, latency(FSYNC, 0.11, 2), latency(FSYNC, 0.11, 0.5)),
    Case("SlowFsync", 12, latency(FSYNC, 0.11, 100), latency(FSYNC, 0.052, 100)),
    Case(
        "WriteBackpressure",
        12,
        series("nodenomad_writes_throttled_total", "0+100x12"),
        series("nodenomad_writes_throttled_total", "0+100x8 800x3"),
    ),
    Case(
        "CompactionBacklog",
        16,
        series("nodenomad_run_stack_depth", "12x16"),
        nodes("nodenomad_run_stack_depth", "11x16", "20x12 6x3"),
    ),
    Case(
        "ClockBehind",
        6,
        series("nodenomad_clock_ahead_seconds", "0.2x6"),
        series("nodenomad_clock_ahead_seconds", "0.05x6"),
    ),
    Case(
        "ClockAhead",
        7,
        series("nodenomad_clock_refused_total", "0+1x7"),
        series("nodenomad_clock_refused_total", "4x7"),
    ),
    Case(
        "CertificateExpiring",
        61,
        series("nodenomad_certificate_end_time_seconds", f"{21 * DAY}x61"),
        nodes("nodenomad_certificate_end_time_seconds", f"{30 * DAY}x61", "0x61"),
    ),
    Case(
        "TokenExpiring",
        6,
        nodes("nodenomad_tokens_expiring", "1x6", "2x6", "0x6"),
        nodes("nodenomad_tokens_expiring", "1x3 0x3", "0x6"),
    ),
    Case(
        "BackgroundWorkStalled",
        11,
        # The meta shard's leader changes.
        nodes("nodenomad_worker_tasks", "1x5 0x6", "0x5 1x6", state="stopped"),
        series("nodenomad_worker_tasks", "5x11", state="idle")
        | series("nodenomad_worker_tasks", "1x8 0x3", state="lagging"),
    ),
    Case(
        "BackupOld",
        49 * 60,
        series("nodenomad_backup_timestamp_seconds", "1x3000"),
        nodes("nodenomad_backup_timestamp_seconds", "1x3000", f"{DAY}x3000")
        | series("nodenomad_backup_timestamp_seconds", "0x3000", job="nodenomad-2"),
    ),
    Case(
        "BackupLogBehind",
        8,
        series("nodenomad_backup_log_timestamp_seconds", "0 30+60x8"),
        # The last scrapes are missing, which says nothing about the log.
        series("nodenomad_backup_log_timestamp_seconds", "0 58+60x5")
        | series("nodenomad_backup_log_timestamp_seconds", "0x8", job="nodenomad-2"),
    ),
]


def test_promtool_accepts_the_configuration_and_the_rules() -> None:
    assert f"{len(rules())} rules found" in output("promtool", "check", "config", MONITORING / "prometheus.yml")


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.alert)
def test_the_alert_fires_and_is_silent(case: Case, tmp_path: Path) -> None:
    alerts = f'alertname="NodeNomad{case.alert}", severity="{case.severity}"'

    def scenario(given: Series, query: str, samples: list[Any]) -> Any:
        return {
            "interval": "1m",
            "input_series": [{"series": name, "values": values} for name, values in given.items()],
            "promql_expr_test": [{"expr": query, "eval_time": f"{case.minute}m", "exp_samples": samples}],
        }

    firing = scenario(case.firing, f'count(ALERTS{{{alerts}, alertstate="firing"}})', [{"labels": "{}", "value": 1}])
    silent = scenario(case.silent, f"ALERTS{{{alerts}}}", [])
    file = tmp_path / "test.yml"
    file.write_text(json.dumps({"rule_files": [str(MONITORING / "alerts.yml")], "tests": [firing, silent]}))
    output("promtool", "test", "rules", file)


def test_every_alert_has_a_case() -> None:
    tested = {(f"NodeNomad{case.alert}", case.severity) for case in CASES}
    assert tested == {(rule["alert"], rule["labels"]["severity"]) for rule in rules()}


def test_the_manual_lists_every_alert_with_its_command() -> None:
    rows = (MONITORING / "README.md").read_text().splitlines()
    for rule in rules():
        name = rule["alert"].removeprefix("NodeNomad")
        command = " ".join(rule["annotations"]["runbook"].split()[:2])
        assert any(row.startswith(f"| `{name}` |") and f"`{command}" in row for row in rows), name


def test_alerts_and_panels_use_only_documented_metrics() -> None:
    documented = {"up"}
    page = (ROOT / "docs/reference/metrics.md").read_text()
    for name, kind in re.findall(r"^\| `(\w+)` \| (\w+) \|", page, re.MULTILINE):
        documented |= {f"{name}_bucket", f"{name}_sum", f"{name}_count"} if kind == "histogram" else {name}
    variables = [variable["query"] for variable in dashboard()["templating"]["list"]]
    queries = "\n".join([*(rule["expr"] for rule in rules()), *dashboard_queries(), *variables])
    # A name is a metric if it has a selector or one of the node's prefixes.
    used = set(re.findall(r"\w+(?=\{)|\b(?:nodenomad|process)_\w+", queries))
    assert "nodenomad_wal_damage" in used
    assert used - documented == set()
