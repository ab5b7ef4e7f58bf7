//! Limits on the queues and timeouts of a node.

use nodenomad_machine::clock;
use nodenomad_node::features::txn;
use nodenomad_node::liveness::{failover, stall};
use nodenomad_node::serve::{self, request_limiter};
use nodenomad_replication::raft::group::QUORUM_TIMEOUT;
use nodenomad_replication::replica;
use nodenomad_store as store;
use nodenomad_wal as wal;

use super::{BACKLOG_FILE, NO_TEST, Row, bytes, duration, ms, private_constant};

pub fn rows() -> Vec<Row> {
    const BUSY: &str = "busy error; the client retries";
    const SHARD: &str = "cluster::access::overloaded_shard_rejects_requests";
    const REDIRECTED: &str = "redirected immediately; the client looks up the right node";
    vec![
        (
            "client requests in progress",
            request_limiter::REQUESTS_MAX.to_string(),
            BUSY,
            "cluster::access::overloaded_node_rejects_requests_and_recovers",
        ),
        ("queued writes per shard", replica::PROPOSAL_QUEUE_MAX.to_string(), BUSY, SHARD),
        ("queued reads per shard", replica::READERS_MAX.to_string(), BUSY, SHARD),
        (
            "internal: requests waiting for a shard's leader to be known",
            replica::LEADER_WAITERS_MAX.to_string(),
            REDIRECTED,
            "cluster::access::requests_waiting_for_a_leader_are_bounded",
        ),
        (
            "internal: requests waiting for the successor of a failed leader",
            failover::WAITERS_MAX.to_string(),
            "refused; the client tries another voter",
            NO_TEST,
        ),
        (
            "internal: requests waiting for keys that are moving to another shard",
            serve::RANGE_MOVE_WAITERS_MAX.to_string(),
            REDIRECTED,
            "cluster::split::requests_wait_for_a_child_replica_that_is_being_created",
        ),
        (
            "internal: pending watch requests per node",
            serve::WATCHERS_MAX.to_string(),
            "the request returns immediately; the client polls again shortly afterwards",
            "cluster::feed::watch_delivers_changes_when_all_wait_slots_are_taken",
        ),
        (
            "internal: bytes of recent changes that a shard buffers for watchers",
            bytes(store::CHANGE_CACHE_MAX_BYTES),
            "older changes are read from history, as far back as it is retained",
            "node::store::tests::feeds::listener_behind_the_cache_misses_no_change",
        ),
        (
            "internal: bytes of a node's schedule of hashes with expiring fields",
            bytes(store::EXPIRING_HASHES_MAX_BYTES),
            "the hashes that are due last wait for their next access or the page scan; readers still hide expired fields",
            "node::store::tracking::expiring_hashes::a_full_schedule_keeps_the_earliest_hashes",
        ),
        (
            "internal: bytes of the write-ahead log waiting to be written to disk",
            bytes(wal::BACKLOG_MAX_BYTES),
            "further appends wait",
            "node::wal::stalled_log_bounds_its_backlog_and_resumes",
        ),
        (
            "node starts on a disk that other programs fill completely each time",
            wal::STARTS_WITHOUT_SPACE.to_string(),
            "the node refuses to start until space is freed; no data is lost",
            "node::wal::tests::ballast::log_opens_with_no_free_space",
        ),
        (
            "internal: time for which a running leader is not acknowledged by a quorum",
            duration(QUORUM_TIMEOUT),
            "the leader sends nothing for the same period, so that another replica can be elected",
            "node::replication::raft::group::quorum::leader_without_quorum_is_silent_for_a_while",
        ),
        (
            "time for which the disk completes no I/O",
            duration(stall::STALL_AFTER),
            "the node gives up all leaderships until the disk recovers",
            "cluster::disk::hung_leader_disk_costs_seconds_and_loses_no_write",
        ),
        (
            "duration of a request, regardless of the timeout it specifies",
            duration(serve::TIMEOUT_MAX),
            "timeout error, or unknown outcome",
            "cluster::access::request_timeout_is_capped",
        ),
        (
            "total size of the transactions that a node is committing",
            bytes(txn::IN_PROGRESS_MAX_KIB << 10),
            BUSY,
            NO_TEST,
        ),
        (
            "how far a node's timestamps may be ahead of the other members' time",
            ms(clock::AHEAD_MAX_MS),
            "the node gives up all leaderships",
            "node::meta::reports::fitness::stopping_full_or_clock_skewed_node_is_unfit_to_lead",
        ),
        (
            "backlogs of watches; idle time of one; size of one that is built during another scan",
            format!(
                "{}; {} s; {}",
                private_constant(BACKLOG_FILE, "BACKLOGS_MAX"),
                private_constant(BACKLOG_FILE, "IDLE_TIMEOUT"),
                bytes(private_constant(BACKLOG_FILE, "CONCURRENT_SCAN_BYTES"))
            ),
            "the watch scans its range again",
            NO_TEST,
        ),
    ]
}
