//! Limits on the Redis gateway.

use nodenomad_client::TRANSACTION_KEYS_MAX;
use nodenomad_gateway::keyspace_events::publisher;
use nodenomad_gateway::{OPERATION_TIMEOUT, mailbox, memory, tls};
use nodenomad_model::memory::{BYTES_PER_CONNECTION, GATEWAY_CONNECTIONS_MAX};
use nodenomad_node::features::pubsub;
use nodenomad_redis as redis;
use nodenomad_redis::collections::{arguments, range_removal, reply_budget, streams};
use nodenomad_redis::commands::{keyspace, scan};
use nodenomad_redis::connection::multi;
use nodenomad_redis::connection::{monitors, slow_log, tracking_table};
use nodenomad_redis::memory_usage;
use nodenomad_redis::txn::{escalation, forwarding, remote_waiters, round};
use nodenomad_redis::values::{budget, lcs};
use nodenomad_resp::request;

use super::{NO_TEST, Row, bytes, duration};

pub fn rows() -> Vec<Row> {
    const REQUEST: &str = "gateway::resp::request::oversized_or_malformed_input_gets_redis_error_texts";
    const QUEUE_LIMITS: &str = "process::redis::queued_commands_and_watched_keys_are_bounded";
    const TLS_HANDSHAKES: &str = "gateway::tls::one_address_cannot_take_all_handshake_permits";
    vec![
        (
            "internal: TLS handshakes in progress; the same per IP address",
            format!("{}; {}", tls::HANDSHAKES_MAX, tls::HANDSHAKES_PER_ADDRESS_MAX),
            "further handshakes wait",
            TLS_HANDSHAKES,
        ),
        (
            "connections to all gateways of a node; connections per IP address",
            format!(
                "one per {} of the memory limit, up to {GATEWAY_CONNECTIONS_MAX}; five sixths of that",
                bytes(BYTES_PER_CONNECTION)
            ),
            "rejected with the same error as in Redis",
            "process::redis::tools::connections_beyond_the_limit_are_refused_with_an_error",
        ),
        (
            "arguments per command before authentication; size of one such argument",
            format!(
                "{} arguments; {}",
                request::UNAUTHENTICATED_ARGS_MAX,
                bytes(request::UNAUTHENTICATED_ARG_MAX_BYTES)
            ),
            "the connection is closed with the same error as in Redis",
            REQUEST,
        ),
        (
            "arguments per command; size of one argument; size of the whole command",
            format!(
                "{}; {}; {}",
                request::ARGS_MAX,
                bytes(request::ARG_MAX_BYTES),
                bytes(request::COMMAND_MAX_BYTES)
            ),
            "the connection is closed with the same error as in Redis",
            REQUEST,
        ),
        (
            "commands buffered while a client does not read its replies",
            bytes(redis::READ_AHEAD_MAX_BYTES),
            "the gateway stops reading, and closes the connection after 60 s",
            "process::redis::memory::a_client_that_never_reads_is_not_buffered_without_bound",
        ),
        (
            "time that a command waits for memory",
            duration(memory::WAIT_MAX),
            "`OOM` error; nothing is changed",
            "gateway::memory::growing_requests_do_not_deadlock",
        ),
        (
            "size of an inline command",
            bytes(request::LINE_MAX_BYTES),
            "the connection is closed with the same error as in Redis",
            REQUEST,
        ),
        (
            "commands per `MULTI`; total size of their arguments",
            format!("{}; {}", multi::QUEUED_MAX, bytes(multi::QUEUED_MAX_BYTES)),
            "the command is rejected, and so is `EXEC`",
            QUEUE_LIMITS,
        ),
        (
            "bytes read by one command, or by all commands of a `MULTI`",
            bytes(memory_usage::READ_MAX_BYTES),
            "rejected",
            QUEUE_LIMITS,
        ),
        ("watched keys per connection", multi::WATCHED_MAX.to_string(), "rejected", QUEUE_LIMITS),
        (
            "size of a published message; backlog per subscriber",
            format!(
                "{}; {}, in which each message counts {} bytes more than its size",
                bytes(pubsub::MESSAGE_MAX_BYTES),
                bytes(pubsub::BACKLOG_MAX_BYTES),
                pubsub::QUEUED_OVERHEAD_BYTES
            ),
            "the message is rejected; the subscriber's connection is closed",
            "process::redis::a_slow_subscriber_is_disconnected",
        ),
        (
            "subscribed channels and patterns per connection; distinct patterns per node",
            format!("{}; {}", pubsub::CHANNELS_MAX, pubsub::PATTERNS_MAX),
            "rejected",
            "node::features::pubsub::subscribers::patterns_on_one_node_are_bounded",
        ),
        (
            "internal: minimum time for which the writes of a contended key are redirected to one queue; redirects per node",
            format!("{}; {}", duration(escalation::REDIRECT_FOR), escalation::REDIRECTS_MAX),
            "the writers compete, and retry after conflicts",
            "gateway::redis::txn::escalation::redirects_are_ranked_bounded_and_expire",
        ),
        (
            "internal: arguments of a batch that is forwarded to the shard's leader; its replies",
            format!("{}; {}", bytes(forwarding::ARGUMENTS_MAX_BYTES), bytes(forwarding::REPLIES_MAX_BYTES)),
            "a command that exceeds its share runs on the node that received it",
            "cluster::redis_forwarding::forwarded_commands_reply_like_local_ones",
        ),
        (
            "internal: forwarded batches in progress per node; time for which the leader waits for a node to confirm one",
            format!("{}; {}", forwarding::BATCHES_MAX, duration(forwarding::CONFIRM_TIMEOUT)),
            "further batches wait briefly, and then run on their own node; that node runs its commands itself",
            "cluster::redis_forwarding::an_origin_that_confirms_too_late_runs_its_commands_itself",
        ),
        (
            "internal: blocked clients that one commit serves; the size of their arguments or replies",
            format!("{}; {}", round::ROUND_CLIENTS, bytes(round::ROUND_BYTES)),
            "the next commit serves the others",
            "process::redis::blocked_clients::many_blocked_clients_share_a_commit_and_keep_their_order",
        ),
        (
            "internal: time for which a node leaves elements to an older blocked client of an unresponsive node",
            duration(remote_waiters::YIELD_TIMEOUT),
            "the node serves its own clients",
            "process::redis::blocked_clients::the_clients_of_all_nodes_get_their_share",
        ),
        (
            "internal: time after a push for which a connection's next command waits for blocked clients; keys that it waits for",
            format!(
                "{}; {}",
                duration(redis::txn::wait_queue::catch_up::CATCH_UP_TIMEOUT),
                redis::connection::pushes::PUSHED_KEYS_MAX
            ),
            "the command runs, although the clients may not have been served",
            NO_TEST,
        ),
        (
            "random elements returned by a command that allows repeats; their total size",
            format!("{}; {}", arguments::SAMPLE_MAX, bytes(arguments::SAMPLE_MAX_BYTES)),
            "rejected",
            "gateway::redis::collections::oversized_random_samples_are_rejected",
        ),
        (
            "strings that one `BITOP` combines, one `SORT` looks up, or one `RESTORE` unpacks",
            format!(
                "{}, with {} added for each string",
                bytes(budget::PROCESSED_MAX_BYTES),
                bytes(budget::STRING_OVERHEAD_BYTES)
            ),
            "rejected",
            "process::redis::values::commands_are_refused_beyond_their_limits",
        ),
        (
            "product of the lengths of the two strings of `LCS`",
            lcs::CELLS_MAX.to_string(),
            "rejected",
            "process::redis::values::commands_are_refused_beyond_their_limits",
        ),
        (
            "keys that `KEYS`, `SCAN`, `DBSIZE` and `RANDOMKEY` examine in a script or `MULTI` block that also writes",
            TRANSACTION_KEYS_MAX.to_string(),
            "rejected",
            "process::redis::values::transactions_list_keys_with_their_own_writes",
        ),
        (
            "absent keys that a command, script or `MULTI` block reads in addition to the keys per transaction",
            nodenomad_model::shard::txn::ABSENT_KEYS_MAX.to_string(),
            "further ones count as keys",
            "client::data::txn::draft::absent_keys_have_their_own_limit",
        ),
        (
            "entries that one `XREADGROUP` returns from a stream, or one `XAUTOCLAIM` claims",
            streams::groups::DELIVERED_MAX.to_string(),
            "the next call returns the following entries",
            "gateway::redis::collections::long_backlog_is_delivered_in_parts",
        ),
        (
            "size of a page of `HSCAN`, and of a stream read, claim or list pop that is too large for one transaction",
            bytes(reply_budget::PARTIAL_REPLY_BYTES),
            "the reply ends with the element that reaches the limit, and has at least one from each stream",
            "gateway::redis::collections::reply_budget::large_stream_entries_are_returned_in_parts",
        ),
        (
            "internal: pages that a trim or range removal changes in place",
            range_removal::IN_PLACE_MAX.to_string(),
            "the remaining entries are copied instead",
            "process::redis_types::large::long_removals_from_lists_and_streams_leave_the_right_entries",
        ),
        (
            "duration of the copy of a collection, by `RENAME`, `MOVE`, `COPY` or a removal",
            format!("`retention_ms`, and at most {}", duration(keyspace::STAGING_TIMEOUT)),
            "an error; nothing is changed",
            NO_TEST,
        ),
        (
            "scan cursors per node",
            format!("{}, holding up to {} of keys", scan::CURSORS_MAX, bytes(scan::CURSORS_MAX_BYTES)),
            "the oldest cursor expires; using it returns `invalid cursor`",
            "gateway::redis::commands::cursors::cursors_resolve_to_positions_until_evicted",
        ),
        (
            "keys examined by one `SCAN` call",
            scan::COUNT_MAX.to_string(),
            "a larger `COUNT` is reduced to the limit",
            NO_TEST,
        ),
        (
            "length of the channel name of a published message",
            bytes(pubsub::CHANNEL_MAX_BYTES),
            "rejected",
            NO_TEST,
        ),
        (
            "length of a connection name or library name",
            bytes(redis::CLIENT_NAME_MAX_BYTES),
            "rejected",
            NO_TEST,
        ),
        (
            "duration of a TLS handshake",
            duration(tls::HANDSHAKE_TIMEOUT),
            "the connection is closed",
            NO_TEST,
        ),
        (
            "time for a client on another machine to authenticate",
            duration(redis::AUTH_TIMEOUT),
            "the connection is closed",
            NO_TEST,
        ),
        (
            "time for which a large command stops arriving",
            duration(redis::STALLED_INPUT_TIMEOUT),
            "the connection is closed",
            NO_TEST,
        ),
        (
            "unread notifications, invalidations and `MONITOR` lines of a connection",
            bytes(mailbox::MAILBOX_MAX_BYTES),
            "the connection is closed",
            "gateway::mailbox::an_overflow_closes_the_connection_and_nothing_follows_the_gap",
        ),
        (
            "keyspace events that a node has not relayed yet",
            bytes(publisher::QUEUED_MAX_BYTES),
            "the subscribers' connections are closed",
            "process::redis::notifications::a_blocked_pop_has_events_and_lost_events_close_the_subscribers",
        ),
        (
            "keys that a node tracks for client-side caching; `BCAST` prefixes",
            format!("{}; {}", bytes(tracking_table::TRACKED_MAX_BYTES), tracking_table::PREFIXES_MAX),
            "other keys are invalidated; rejected",
            "process::redis::tracking::tracked_keys_and_prefixes_are_bounded",
        ),
        (
            "internal: length of a `MONITOR` line",
            bytes(monitors::LINE_MAX_BYTES),
            "the line is cut off",
            "gateway::redis::connection::monitors::arguments_are_escaped_and_long_lines_are_cut_off",
        ),
        (
            "entries of the slow log (`slowlog-max-len`)",
            slow_log::ENTRIES_MAX.to_string(),
            "rejected",
            "process::redis::server_commands::monitor_and_slow_log_show_no_credentials_and_no_commands_of_other_users",
        ),
        (
            "internal: keys that `nomad redis import` names as left out, or as different",
            redis::import::NAMED_KEYS_MAX.to_string(),
            "further keys are only counted",
            NO_TEST,
        ),
        (
            "time for a client to accept pending replies",
            duration(redis::WRITE_TIMEOUT),
            "the connection is closed",
            NO_TEST,
        ),
        (
            "duration of one read or write in the cluster",
            format!("{}, and longer for large writes", duration(OPERATION_TIMEOUT)),
            "timeout error, or unknown outcome",
            NO_TEST,
        ),
    ]
}
