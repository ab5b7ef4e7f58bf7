//! What the groups of a node do together: entries, appends, elections, rounds, transfers.

use nodenomad_model::time::Timestamp;

use super::metric::Kind::{Counter, Gauge, Histogram};
use super::metric::{Metric, labelled, plain};

/// What [`crate::raft::group::Group::rest_name`] says.
const RESTS: [&str; 5] = ["awake", "quiet", "asleep", "parked", "rousing"];

pub(super) const METRICS: &[Metric] = &[
    plain(
        Histogram,
        "nodenomad_raft_entry_writes",
        "Writes of each entry proposed here; the count is the rate of proposals",
        "1 under load: clients write one after the other; thousands: entries take long",
        |look, out| out.one(&look.shards.counts().entry_writes),
    ),
    plain(
        Histogram,
        "nodenomad_raft_append_entries",
        "Entries of each append request sent; heartbeats are not counted",
        "many: a follower catches up",
        |look, out| out.one(&look.shards.raft_counts().append_entries),
    ),
    plain(
        Histogram,
        "nodenomad_raft_append_seconds",
        "From an append request to its answer, the follower's sync included",
        "`nodenomad_wal_sync_seconds` of the followers, then the network between",
        |look, out| out.one(&look.shards.raft_counts().append_seconds),
    ),
    plain(
        Counter,
        "nodenomad_raft_append_failures_total",
        "Append requests without an answer that counts",
        "a follower is gone, or refuses: its log says why",
        |look, out| out.one(look.shards.raft_counts().append_failures.get()),
    ),
    plain(
        Counter,
        "nodenomad_raft_elections_total",
        "Elections begun by replicas here",
        "without a node having stopped: a starved CPU, a slow disk, a lossy network",
        |look, out| out.one(look.shards.raft_counts().elections.get()),
    ),
    plain(
        Counter,
        "nodenomad_raft_leader_changes_total",
        "New leaders that replicas here have come to know of",
        "as above",
        |look, out| out.one(look.shards.raft_counts().leader_changes.get()),
    ),
    labelled(
        Gauge,
        ("nodenomad_raft_groups", "state"),
        "Replicas here, by whether their group is awake",
        "none asleep or parked on an idle cluster: setting `hibernate_after_ms`, or somebody who polls",
        |look, out| {
            let states: Vec<_> = look.replicas.iter().map(|(replica, _)| replica.group.rest_name()).collect();
            let count = |name| states.iter().filter(|state| **state == name).count();
            RESTS.into_iter().try_for_each(|name| out.of(name, count(name)))
        },
    ),
    plain(
        Gauge,
        "nodenomad_replicas",
        "Replicas on this node",
        "unlike other nodes' of the same weight: placement is under way",
        |look, out| out.one(look.replicas.len()),
    ),
    plain(
        Gauge,
        "nodenomad_replicas_damaged",
        "Replicas that were set aside because their data is not what was written",
        "the disk: it has lost or changed something; the log says what",
        |look, out| out.one(look.shards.damaged().len()),
    ),
    plain(
        Gauge,
        "nodenomad_leaders",
        "Shards that this node leads",
        "most of the cluster's on one node: its load; move leaders by restarting it",
        |look, out| {
            let leads = look.replicas.iter().filter(|(replica, _)| replica.group.leadership().here);
            out.one(leads.count())
        },
    ),
    plain(
        Gauge,
        "nodenomad_map_version",
        "Version of the cluster's map that this node knows",
        "behind other nodes': it does not follow the meta shard",
        |look, out| out.one(look.view.now().map.version().0),
    ),
    plain(
        Gauge,
        "nodenomad_backup_timestamp_seconds",
        "When it was what the last backup shows, since 1970; 0: there is none",
        "older than two of its intervals: `nomad backup schedule` says why",
        |look, out| {
            let backups = &look.view.now().backups;
            out.one(backups.last.as_ref().map_or(0, |last| Timestamp(last.at).ms() / 1000))
        },
    ),
    plain(
        Gauge,
        "nodenomad_backup_oldest_timestamp_seconds",
        "How far back one can restore, as of the last backup, since 1970; 0: there is none",
        "later than you rely on: keep more backups",
        |look, out| out.one(look.view.now().backups.last.as_ref().map_or(0, |last| last.oldest_ms / 1000)),
    ),
    plain(
        Gauge,
        "nodenomad_backup_log_timestamp_seconds",
        "Up to when every change is logged beside the backups, since 1970; 0: none is",
        "older than 10 s: `nomad backup log` says why",
        |look, out| {
            let cluster = look.view.now();
            let window = cluster.backups.log.as_ref().and_then(|log| log.window_ms());
            out.one(window.map_or(0, |(_, upto_ms)| upto_ms / 1000))
        },
    ),
    plain(
        Histogram,
        "nodenomad_read_round_reads",
        "Reads that each read round served; the count is the rate of rounds",
        "many: reads come faster than rounds end, which is what rounds are for",
        |look, out| out.one(&look.shards.counts().round_reads),
    ),
    plain(
        Histogram,
        "nodenomad_read_round_seconds",
        "Time of a read round: a majority confirms the leader",
        "the network between the nodes, or a starved CPU at the followers",
        |look, out| out.one(&look.shards.counts().round_seconds),
    ),
    plain(
        Histogram,
        "nodenomad_vote_check_shards",
        "Shards that each question to another node covered: whether it still holds their leader's vote",
        "1 with many busy shards: reads come one after the other",
        |look, out| out.one(&look.shards.counts().check_shards),
    ),
    plain(
        Histogram,
        "nodenomad_vote_check_reads",
        "Reads that waited for each such question",
        "many: reads come faster than answers, which is what such questions are for",
        |look, out| out.one(&look.shards.counts().check_reads),
    ),
    plain(
        Counter,
        "nodenomad_vote_check_fallbacks_total",
        "Read rounds of one shard that needed a ReadIndex round of its own",
        "more than a few a second: elections, nodes that do not answer, or programs of an older release",
        |look, out| out.one(look.shards.counts().check_fallbacks.get()),
    ),
    labelled(
        Counter,
        ("nodenomad_snapshot_bytes_total", "direction"),
        "Bytes of whole shard files sent to and received from other nodes",
        "without placement under way: a node was away longer than `log_keep_bytes` reaches",
        |look, out| {
            let counts = look.shards.raft_counts();
            out.of("sent", counts.sent.bytes.get())?;
            out.of("received", counts.received.bytes.get())
        },
    ),
    labelled(
        Histogram,
        ("nodenomad_snapshot_seconds", "direction"),
        "Time of the transfers of shard files that succeeded",
        "the network, or the receiver's disk",
        |look, out| {
            let counts = look.shards.raft_counts();
            out.of("sent", &counts.sent.seconds)?;
            out.of("received", &counts.received.seconds)
        },
    ),
    labelled(
        Counter,
        ("nodenomad_snapshot_failures_total", "direction"),
        "Transfers of shard files that did not succeed; they are tried again",
        "the receiver's disk may be full; the log says why",
        |look, out| {
            let counts = look.shards.raft_counts();
            out.of("sent", counts.sent.failures.get())?;
            out.of("received", counts.received.failures.get())
        },
    ),
];
