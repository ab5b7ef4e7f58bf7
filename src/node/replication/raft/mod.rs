//! # Raft consensus
//!
//! Each shard is replicated by one Raft group, built on openraft. Higher layers use it only through the
//! facade [`group::Group`].
//!
//! ## Durability
//!
//! | step | what holds before the step completes |
//! |---|---|
//! | a replica grants a vote | the vote is on disk (write-ahead log, same queue as entries) |
//! | a follower acknowledges entries | the entries are on disk |
//! | the leader counts itself in a quorum | its own copy is on disk (the log's callback notifies openraft) |
//! | an entry is applied, in memory | the entry is committed: a majority has it on disk |
//! | the log is purged | one transaction has flushed all purged entries and their log id to the shard file |
//!
//! ## Crash safety
//!
//! - Before the log is synced: nothing was acknowledged, so Raft may truncate the tail or keep it.
//! - After the sync, before applying: the entry is in the log, and is applied again once it is known to be
//!   committed.
//! - Between apply and flush: the same. The shard file records the last entry it contains, and replay starts
//!   after that entry.
//! - Between flush and purge: the log still has entries that the shard file contains, and replay skips them.
//! - Between installing a snapshot and purging the log below it: the file's log id is beyond the end of the
//!   log. At startup the log is purged up to that id before openraft reads it (see [`crate::replica`]).
//! - All members at once: every acknowledged entry is on the disks of a majority, so any leader elected
//!   afterwards has it. That leader serves no reads until it has committed an entry of its own term.
//!
//! ## Replica ids
//!
//! openraft's member id is the replica id. Every placement gets a new id that is never reused, so a member
//! that returns with an old or empty disk can never count twice. Each message names its shard and replica. It
//! cannot be delivered to any other replica, and an undeliverable message creates no state.
//!
//! ## Sleep
//!
//! An idle group sleeps: its Raft ticks are disabled (`node::liveness::node_heartbeat`), so it sends no heartbeats and
//! holds no elections. Sleep affects the timing of messages, never the content of responses. Heartbeats are
//! not batched: groups that are awake send them individually, and sleeping groups send none. The openraft
//! instance of a sleeping group is stopped altogether, which is called *parking* ([`group::Group::park`]).
//!
//! ## Early elections
//!
//! Voters that have evidence of their leader's failure hold an election before the timeouts expire
//! ([`group::Group::campaign`]). This changes when an election starts, but not who can win it.
//!
//! ## Silence
//!
//! A replica becomes *silent*, that is, it stops sending Raft messages, when its node's disk hangs
//! (`node::liveness::stall`) or when it is a leader that no majority responds to (`node::liveness::quorum`). To the other members
//! this looks like a network partition, and it is safe for the same reasons.
//!
//! ## Full disks
//!
//! A replica whose log has no disk space (`node::space::disk_space`) accepts no entries. It rejects proposals and
//! appends, and its leader retries the appends later ([`backoff`]). The replica still votes and responds to
//! heartbeats, so it does not start an election. It also accepts a new leader's blank entry if it has all
//! earlier entries.
//!
//! ## Invariants and what guards each
//!
//! - A silent replica does not act as leader, sends nothing, and tells callers only what is certain: guarded
//!   by `cluster::disk::node_with_a_hung_disk_stops_serving_and_recovers_automatically`.
//! - No acknowledged vote or entry is lost, whichever nodes crash, and a new leader serves no reads before it
//!   has committed in its own term: guarded by `cluster::faults::full_power_cut_loses_no_write`,
//!   `cluster::faults::any_two_nodes_restart_without_the_third`.
//! - Only entries that were flushed to the shard file are purged from the log: guarded by
//!   `cluster::faults::unflushed_log_is_not_purged`,
//!   `node::replication::replica::tests::replica_with_a_lost_file_or_log_is_rejected`, and at every start in
//!   `node::replication::replica::align`.
//! - A shard file that is ahead of the log after a snapshot was installed takes precedence over the log:
//!   guarded by `node::replication::replica::tests::log_behind_the_file_continues_after_the_file`.
//! - A follower that lacks entries which no log holds any more receives a snapshot: guarded by
//!   `cluster::faults::a_node_that_missed_the_log_gets_a_snapshot`.
//! - Purging the log does not invalidate a snapshot that is being sent: guarded by
//!   `cluster::migration::snapshot_is_sent_once_despite_concurrent_writes`,
//!   `retention::tests::full_disk_ends_retention_and_reports_outrun_replicas`.
//! - Rate limits and pauses apply to all data sent to a new replica, both snapshots and log entries: guarded
//!   by `cluster::migration::rate_limit_applies_to_log_replication`,
//!   `rate_limit::tests::concurrent_transfers_share_the_limit`.
//! - A leader with long round trips to its followers serves requests, whether it was busy or idle: guarded by
//!   `cluster::quorum::cluster_with_long_round_trips_serves_after_idle_periods`.
//! - Leadership is transferred only to the chosen replica, and writes wait no longer than the transfer takes:
//!   guarded by `cluster::balance::outgoing_leader_redirects_requests_to_its_successor`.
//! - A replica id is allocated once, and is retired when its placement ends: guarded by
//!   `model::metadata::system::tests::counters_never_allocate_an_id_twice`,
//!   `model::jobs::job::membership_change::tests::new_coordinator_completes_job_after_any_crash`.
//! - A replica that has served never restarts with empty state under the same id: guarded by
//!   `cluster::node::a_node_whose_data_is_gone_does_not_start`,
//!   `cluster::node::a_replica_is_removed_only_once_its_retirement_is_on_this_disk`,
//!   `cluster::node::a_joiner_gets_its_ids_once`,
//!   `node::meta::agent::tests::only_replicas_that_never_voted_are_opened`.
//! - A message for a replica that is not on this node creates no state, and Raft messages from clients are
//!   not accepted: guarded by `cluster::node::unauthorized_and_misaddressed_messages_change_nothing`.
//! - Appends reach a follower in log order, and a reordered append is not mistaken for a lost log: guarded by
//!   `pipeline::tests::exclusive_appends_are_sent_alone_and_order_is_kept`,
//!   `pipeline::tests::conflict_below_the_acknowledged_position_is_a_network_error`.
//! - A response never acknowledges a request that was created after it: guarded by
//!   `pipeline::tests::response_is_withheld_if_a_later_request_ends_at_the_same_position`,
//!   `pipeline::tests::unsent_request_is_acknowledged_by_a_later_response`.
//! - Stored votes, entries and memberships decode to the values that were encoded: guarded by
//!   `types::tests::votes_round_trip`, `types::tests::entries_round_trip`,
//!   `types::tests::invalid_encodings_are_rejected`.
//!
//! This module relies on the ordering and sync guarantees of the write-ahead log, and on the store's atomic
//! flush. It does not decide which replicas should be members, or when an idle group sleeps.

pub mod metrics;
pub mod runtime;
pub mod types;
pub mod rate_limit;
pub mod retention;
pub mod transfers;
pub mod log;
pub mod state_machine;
pub mod catch_up;
pub mod snapshot;
pub mod pipeline;
pub mod commit_update;
pub mod distance;
pub mod heartbeat;
pub mod silence;
pub mod backoff;
pub mod compression;
pub mod network;
pub mod group;
