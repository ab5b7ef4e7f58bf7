//! Raft metrics, summed over the node's groups: entries, appends, elections, read rounds and snapshot
//! transfers.

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::schedule::fitness::Defect;

use super::metric::MetricKind::{Counter, Gauge, Histogram};
use super::metric::{Metric, labeled, unlabeled};

/// The values that [`nodenomad_replication::raft::group::Group::sleep_state_name`] returns.
const SLEEP_STATES: [&str; 5] = ["awake", "quiet", "asleep", "parked", "rousing"];

pub(super) const METRICS: &[Metric] = &[
    unlabeled(
        Histogram,
        "nodenomad_raft_entry_writes",
        "Writes per log entry proposed by this node; the count gives the proposal rate",
        "1 under load: clients are writing sequentially; thousands: entries are slow to commit",
        |scrape, out| out.value(&scrape.shards.metrics().entry_writes),
    ),
    unlabeled(
        Histogram,
        "nodenomad_raft_append_entries",
        "Entries per append request sent, excluding heartbeats",
        "high: a follower is catching up",
        |scrape, out| out.value(&scrape.shards.raft_metrics().append_entries),
    ),
    unlabeled(
        Histogram,
        "nodenomad_raft_append_seconds",
        "Round-trip time of an append request, including the follower's disk sync and write throttling",
        "check `nodenomad_wal_sync_seconds` and `nodenomad_write_pace_seconds` on the followers, then the network",
        |scrape, out| out.value(&scrape.shards.raft_metrics().append_seconds),
    ),
    unlabeled(
        Counter,
        "nodenomad_raft_append_failures_total",
        "Append requests that got no valid response",
        "a follower is down or is rejecting appends; check its log",
        |scrape, out| out.value(scrape.shards.raft_metrics().append_failures.get()),
    ),
    unlabeled(
        Counter,
        "nodenomad_raft_elections_total",
        "Elections started by replicas on this node",
        "if no node has stopped, check for CPU starvation, a slow disk or packet loss",
        |scrape, out| out.value(scrape.shards.raft_metrics().elections.get()),
    ),
    unlabeled(
        Counter,
        "nodenomad_raft_leader_changes_total",
        "Leader changes observed by replicas on this node",
        "if no node has stopped, check for CPU starvation, a slow disk or packet loss",
        |scrape, out| out.value(scrape.shards.raft_metrics().leader_changes.get()),
    ),
    labeled(
        Counter,
        ("nodenomad_leader_handovers_total", "reason"),
        "Leaderships that this node has given up because another voter was fitter, by reason",
        "any reason but `stopping`: `nomad doctor` names the cause while it lasts",
        |scrape, out| {
            let heartbeats = &scrape.requests.heartbeats;
            Defect::LABELS
                .into_iter()
                .try_for_each(|(defect, name)| out.with_label(name, heartbeats.handovers(defect)))
        },
    ),
    labeled(
        Gauge,
        ("nodenomad_raft_groups", "state"),
        "Replicas on this node, by the hibernation state of their Raft group",
        "none asleep or parked on an idle cluster: check the setting `hibernate_after_ms`, or look for a \
         client that polls",
        |scrape, out| {
            let states: Vec<_> =
                scrape.replicas.iter().map(|(replica, _)| replica.group.sleep_state_name()).collect();
            let count = |name| states.iter().filter(|state| **state == name).count();
            SLEEP_STATES.into_iter().try_for_each(|name| out.with_label(name, count(name)))
        },
    ),
    unlabeled(
        Gauge,
        "nodenomad_replicas",
        "Replicas on this node",
        "uneven counts are normal, because shards are balanced by size and load; see `nomad why node`",
        |scrape, out| out.value(scrape.replicas.len()),
    ),
    unlabeled(
        Gauge,
        "nodenomad_replicas_damaged",
        "Replicas whose data is corrupt or differs from that of their peers, until they are replaced",
        "the disk has lost or corrupted data; `nomad doctor` shows whether the cluster can repair it",
        |scrape, out| out.value(scrape.shards.damage().marks().len()),
    ),
    unlabeled(
        Gauge,
        "nodenomad_recent_damage_events",
        "Times that this node has found a damaged replica in the last 24 hours, also at or before its start",
        "above 0: the disk or the memory may be failing; `nomad doctor` shows the last cause",
        |scrape, out| out.value(scrape.shards.damage().recent_events().len()),
    ),
    unlabeled(
        Gauge,
        "nodenomad_leaders",
        "Shards that this node leads",
        "uneven counts are normal, because busy leaders are balanced by load; see `nomad why node`",
        |scrape, out| {
            let leads = scrape.replicas.iter().filter(|(replica, _)| replica.group.leadership().here);
            out.value(leads.count())
        },
    ),
    unlabeled(
        Gauge,
        "nodenomad_map_version",
        "Version of the cluster map known to this node",
        "lower than on other nodes: this node is not receiving updates from the meta shard",
        |scrape, out| out.value(scrape.view.current().map.version().0),
    ),
    unlabeled(
        Gauge,
        "nodenomad_backup_timestamp_seconds",
        "Snapshot time of the latest backup, as Unix time; 0 if there is no backup",
        "older than two backup intervals: `nomad backup schedule` shows the reason",
        |scrape, out| {
            let backups = &scrape.view.current().backups;
            out.value(backups.last.as_ref().map_or(0, |last| Timestamp(last.at).ms() / 1000))
        },
    ),
    unlabeled(
        Gauge,
        "nodenomad_backup_oldest_timestamp_seconds",
        "Earliest restorable point in time as of the latest backup, as Unix time; 0 if there is no backup",
        "more recent than you need: retain more backups",
        |scrape, out| {
            out.value(scrape.view.current().backups.last.as_ref().map_or(0, |last| last.oldest_ms / 1000))
        },
    ),
    unlabeled(
        Gauge,
        "nodenomad_backup_log_timestamp_seconds",
        "Time up to which all changes are in the backup log, as Unix time; 0 if there is no backup log",
        "older than 10 s: `nomad backup log` shows the reason",
        |scrape, out| {
            let cluster = scrape.view.current();
            let window = cluster.backups.log.as_ref().and_then(|log| log.window_ms());
            out.value(window.map_or(0, |(_, upto_ms)| upto_ms / 1000))
        },
    ),
    unlabeled(
        Histogram,
        "nodenomad_read_round_reads",
        "Reads served per read round (one quorum check); the count gives the rate of rounds",
        "high values are normal under load: concurrent reads share a round",
        |scrape, out| out.value(&scrape.shards.metrics().round_reads),
    ),
    unlabeled(
        Histogram,
        "nodenomad_read_round_seconds",
        "Duration of a read round, in which a quorum confirms the leader",
        "check the network between the nodes, and the followers for CPU starvation",
        |scrape, out| out.value(&scrape.shards.metrics().round_seconds),
    ),
    unlabeled(
        Histogram,
        "nodenomad_vote_check_shards",
        "Shards per vote check, a batched request that asks another node whether it still supports their \
         leaders",
        "1 although many shards are busy: reads are arriving sequentially",
        |scrape, out| out.value(&scrape.shards.metrics().check_shards),
    ),
    unlabeled(
        Histogram,
        "nodenomad_vote_check_reads",
        "Reads that waited for each vote check",
        "high values are normal under load: concurrent reads share a vote check",
        |scrape, out| out.value(&scrape.shards.metrics().check_reads),
    ),
    unlabeled(
        Counter,
        "nodenomad_vote_check_fallbacks_total",
        "Read rounds that fell back from a vote check to a per-shard ReadIndex round",
        "more than a few per second: elections or unresponsive nodes",
        |scrape, out| out.value(scrape.shards.metrics().check_fallbacks.get()),
    ),
    labeled(
        Counter,
        ("nodenomad_snapshot_bytes_total", "direction"),
        "Bytes of shard snapshots sent to and received from other nodes",
        "if no migration is in progress, a node fell further behind than `log_keep_bytes` covers",
        |scrape, out| {
            let counts = scrape.shards.raft_metrics();
            out.with_label("sent", counts.sent.bytes.get())?;
            out.with_label("received", counts.received.bytes.get())
        },
    ),
    labeled(
        Histogram,
        ("nodenomad_snapshot_seconds", "direction"),
        "Duration of successful snapshot transfers",
        "check the network and the receiver's disk",
        |scrape, out| {
            let counts = scrape.shards.raft_metrics();
            out.with_label("sent", &counts.sent.seconds)?;
            out.with_label("received", &counts.received.seconds)
        },
    ),
    labeled(
        Counter,
        ("nodenomad_snapshot_failures_total", "direction"),
        "Failed snapshot transfers, which are retried",
        "the receiver's disk may be full; the node's log has details",
        |scrape, out| {
            let counts = scrape.shards.raft_metrics();
            out.with_label("sent", counts.sent.failures.get())?;
            out.with_label("received", counts.received.failures.get())
        },
    ),
];
