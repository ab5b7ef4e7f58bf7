//! Metrics of the disk, the clock, the certificate and the process.

use nodenomad_model::clock::time::Timestamp;
use nodenomad_net::scheduler::WorkClass;

use super::metric::MetricKind::{Counter, Gauge};
use super::metric::{Metric, labeled, unlabeled};

pub(super) const METRICS: &[Metric] = &[
    unlabeled(
        Gauge,
        "nodenomad_disk_free_bytes",
        "Free bytes on the disk that holds the data directory",
        "below the reserve, the node rejects writes that add data",
        |scrape, out| out.value(scrape.requests.disk_space.free_bytes()),
    ),
    unlabeled(
        Gauge,
        "nodenomad_wal_disk_free_bytes",
        "Free bytes on the disk that holds the write-ahead log, which is the data disk without `--wal-dir`",
        "below the reserve, the node rejects writes that add data",
        |scrape, out| out.value(scrape.requests.disk_space.log_free_bytes()),
    ),
    unlabeled(
        Gauge,
        "nodenomad_disk_reserve_bytes",
        "Bytes of disk space reserved for deletes and restarts",
        "configured by the setting `disk_reserve_bytes`",
        |scrape, out| out.value(scrape.requests.disk_space.reserve_bytes()),
    ),
    unlabeled(
        Gauge,
        "nodenomad_clock_ahead_seconds",
        "How far the cluster's time is ahead of this machine's clock",
        "this machine's clock is behind; no request is delayed, but correct the clock",
        |scrape, out| {
            let (cluster_time, own) = (scrape.clock.peek(), Timestamp::from_ms(scrape.clock.wall_ms()));
            out.value(cluster_time.ms().saturating_sub(own.ms()) as f64 / 1e3)
        },
    ),
    unlabeled(
        Counter,
        "nodenomad_clock_refused_total",
        "Timestamps rejected for being too far in the future",
        "the clock of a node or client is ahead; the node's log names it",
        |scrape, out| out.value(scrape.clock.rejected()),
    ),
    unlabeled(
        Gauge,
        "nodenomad_certificate_end_time_seconds",
        "Expiry of the node's certificate, as Unix time; 0 if the node has no certificate",
        "less than a quarter of `member_certificate_ms` remains: automatic renewal has failed; the node's \
         log has the reason",
        |scrape, out| out.value(scrape.requests.reports.certificate_until_ms() as f64 / 1e3),
    ),
    labeled(
        Gauge,
        ("nodenomad_build_info", "version"),
        "Always 1, labeled with the running version",
        "several versions in one cluster: an upgrade is in progress",
        |_, out| out.with_label(env!("CARGO_PKG_VERSION"), 1u64),
    ),
    unlabeled(
        Gauge,
        "process_start_time_seconds",
        "Start time of the node, as Unix time",
        "recent: the node has restarted; its log shows why it stopped",
        |scrape, out| out.value(scrape.started_ms as f64 / 1e3),
    ),
    unlabeled(
        Counter,
        "process_cpu_seconds_total",
        "CPU time used by all threads",
        "rising by nearly one second per second on every core: the CPU is the bottleneck",
        |scrape, out| scrape.usage.cpu_seconds.map_or(Ok(()), |seconds| out.value(seconds)),
    ),
    labeled(
        Counter,
        ("nodenomad_background_cpu_seconds_total", "class"),
        "CPU time used by background work: `flush`, `compaction`, `copy` or `maintenance`",
        "requests and replication use the rest of `process_cpu_seconds_total`",
        |scrape, out| {
            let seconds = |class| scrape.scheduler.charged(class).as_secs_f64();
            WorkClass::ALL.into_iter().try_for_each(|class| out.with_label(class.name(), seconds(class)))
        },
    ),
    unlabeled(
        Gauge,
        "process_resident_memory_bytes",
        "Resident memory of the process (Linux only)",
        "check memtables and caches first (setting `memtable_bytes`), then responses that clients have not \
         read",
        |scrape, out| scrape.usage.resident_bytes.map_or(Ok(()), |bytes| out.value(bytes)),
    ),
    unlabeled(
        Gauge,
        "process_open_fds",
        "Open files and sockets (Linux only)",
        "near `process_max_fds`: raise the limit, because connections and shards need file descriptors",
        |scrape, out| scrape.usage.open_fds.map_or(Ok(()), |fds| out.value(fds)),
    ),
    unlabeled(
        Gauge,
        "process_max_fds",
        "Maximum number of open files and sockets",
        "configured by `ulimit -n`",
        |scrape, out| scrape.usage.max_fds.map_or(Ok(()), |fds| out.value(fds)),
    ),
];
