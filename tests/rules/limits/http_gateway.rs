//! Limits on the HTTP gateway.

use nodenomad_api::data::{batch, collections, idempotent, read};
use nodenomad_api::{call, etag, extract, gzip, upload_queue};
use nodenomad_gateway::changes;
use nodenomad_gateway::ticket::TICKET_LIFETIME;
use nodenomad_http::{
    ANONYMOUS_REQUESTS_MAX, MULTIPLEX_IDLE_TIMEOUT, MULTIPLEX_PENDING_MAX, MULTIPLEXED_CALLS_MAX, connection,
    rest, sending,
};

use super::{NO_TEST, Row, bytes, duration};

const REFUSALS: &str = "http::limits::malformed_oversized_and_slow_requests_are_refused_at_bounded_memory";
const FULL: &str = "http::streams::a_full_gateway_refuses_requests_and_connections_but_answers_probes";
const UPLOADS: &str =
    "http::limits::a_refused_or_waiting_upload_harms_neither_its_response_nor_other_requests";

pub fn rows() -> Vec<Row> {
    [connections(), requests(), streams()].concat()
}

fn connections() -> Vec<Row> {
    vec![
        (
            "connections, together with those of the Redis gateway",
            "see the Redis gateway".to_owned(),
            "the server for probes takes the connection, and answers other requests with status 503",
            FULL,
        ),
        (
            "requests in progress; those without a credential; requests per HTTP/2 connection",
            format!("as many as connections; {ANONYMOUS_REQUESTS_MAX}; {}", connection::HTTP2_STREAMS_MAX),
            "status 503; the same; the client waits",
            FULL,
        ),
        ("size of the request line and headers", bytes(connection::HEAD_MAX_BYTES), "status 431", REFUSALS),
        (
            "time to send the head of a connection's first request; time without a request",
            format!(
                "{}; {}",
                duration(connection::FIRST_REQUEST_TIMEOUT),
                duration(connection::IDLE_TIMEOUT)
            ),
            "the connection is closed, with status 408 if a request has begun",
            REFUSALS,
        ),
        (
            "time to send a body; time to read a part of a response",
            format!(
                "{}; {}, each plus 1 s per {}",
                duration(extract::BODY_TIMEOUT),
                duration(sending::SEND_TIMEOUT),
                bytes(extract::BODY_MIN_BYTES_PER_S)
            ),
            "status 408; the HTTP/2 stream is reset, or else the connection is closed",
            "gateway::http::connection::a_stalled_stream_is_reset_and_its_connection_stays_open",
        ),
        (
            "HTTP/2 uploads that wait for memory: per connection; per node, besides the first of each connection",
            format!("{}; {}", upload_queue::WAITING_UPLOADS_MAX, upload_queue::NODE_WAITING_UPLOADS_MAX),
            "status 503",
            UPLOADS,
        ),
        (
            "rest of a refused HTTP/1 request that is read and discarded: size; time; longest pause",
            format!(
                "{}; {}; {}",
                bytes(connection::LINGER_MAX_BYTES),
                duration(connection::LINGER_TIMEOUT),
                duration(connection::LINGER_IDLE_TIMEOUT)
            ),
            "the connection is reset, and the client may miss the response",
            UPLOADS,
        ),
    ]
}

fn requests() -> Vec<Row> {
    vec![
        (
            "body of a put or batch; of a transaction; of other requests",
            [rest::BODY_MAX_BYTES, rest::TXN_BODY_MAX_BYTES, extract::BODY_DEFAULT_MAX_BYTES]
                .map(bytes)
                .join("; "),
            "status 413, which a body above the node's budget for gateway requests gets too",
            REFUSALS,
        ),
        (
            "time limit of a request: default; maximum",
            format!("{}; {}", duration(call::TIMEOUT_DEFAULT), duration(call::TIMEOUT_MAX)),
            "status 400; a gRPC deadline is shortened",
            NO_TEST,
        ),
        (
            "rows in a page of a range: default; maximum; size of a page",
            format!("{}; {}; {}", rest::LIMIT_DEFAULT, read::PAGE_ROWS_MAX, bytes(read::PAGE_MAX_BYTES)),
            "the rest follows in the next page",
            "http::model::ranges_of_many_pages_match_the_model",
        ),
        (
            "keys that one request reads by name; size of their values",
            format!("{}; {}", read::GET_MANY_KEYS_MAX, bytes(read::GET_MANY_MAX_BYTES)),
            "status 413",
            "http::everyday_calls::keys_are_read_counted_expired_watched_and_deleted_together",
        ),
        (
            "operations in a gRPC batch",
            batch::BATCH_OPERATIONS_MAX.to_string(),
            "the error `too_large`",
            "http::everyday_calls::a_batch_writes_every_kind_of_key_and_an_accepted_write_is_definite",
        ),
        (
            "calls in a gRPC `Multiplex` request",
            MULTIPLEXED_CALLS_MAX.to_string(),
            "the error `too_large`",
            "http::multiplex::calls_have_their_own_results_and_share_write_ids_with_unary_calls",
        ),
        (
            "calls of a `Multiplex` stream whose results have not been sent",
            MULTIPLEX_PENDING_MAX.to_string(),
            "the node stops reading the stream",
            "http::multiplex::a_stream_ends_with_its_token_and_executes_no_call_without_a_result",
        ),
        (
            "time of a `Multiplex` stream without a call",
            duration(MULTIPLEX_IDLE_TIMEOUT),
            "the node ends the stream",
            "http::multiplex::an_idle_stream_ends_in_order",
        ),
        (
            "elements in a page of a collection; size of a page",
            format!("{}; {}", collections::PAGE_ELEMENTS_MAX, bytes(read::PAGE_MAX_BYTES)),
            "the rest follows in the next page",
            "http::collections::pages_are_bounded_and_read_one_snapshot",
        ),
        (
            "age of the `first_seen` of a `WriteId` in an update of a collection",
            duration(idempotent::collection::WRITE_ID_LIFETIME),
            "the update is not executed; the outcome of a retry can be unknown",
            "http::collections::refusals_change_nothing_and_name_their_cause",
        ),
        (
            "part of a plain value that `/v1/browse/key` returns",
            bytes(rest::PREVIEW_MAX_BYTES),
            "the rest is omitted",
            "http::browse::every_kind_of_key_is_listed_and_paged_without_renewal",
        ),
        (
            "length of an `Idempotency-Key`; time for which it is kept; results that are kept with it",
            format!(
                "{}; {} h; {}",
                bytes(idempotent::IDEMPOTENCY_KEY_MAX_BYTES),
                idempotent::RECORD_TTL.as_secs() / 3600,
                bytes(idempotent::RESULTS_KEPT_MAX_BYTES)
            ),
            "status 400; the write is applied again; a retry gets no `results` or `current`",
            "http::idempotency::duplicates_take_effect_once_and_get_the_first_response",
        ),
        (
            "ETags in the `If-Match` of a write",
            etag::TAGS_MAX.to_string(),
            "status 400",
            "gateway::api::etag::if_match_names_versions_in_any_representation",
        ),
        (
            "internal: size of a compressed response or gRPC message from the node",
            bytes(gzip::COMPRESSED_MAX_BYTES),
            "it is sent uncompressed",
            NO_TEST,
        ),
        (
            "lifetime of a login",
            format!("{} h", TICKET_LIFETIME.as_secs() / 3600),
            "status 401",
            "gateway::ticket::a_ticket_is_valid_only_unchanged_and_until_it_expires",
        ),
    ]
}

fn streams() -> Vec<Row> {
    vec![
        (
            "internal: watched ranges with a feed of their own; feeds; polls of feeds that span shards",
            format!("{}; {}; {}", changes::EXACT_FEEDS_MAX, changes::FEEDS_MAX, changes::WIDE_FEED_POLLS_MAX),
            "a new stream shares the feed of its shards, or else of all keys, and waits while one of them has no quorum",
            "http::changes::hundreds_of_distinct_ranges_each_get_only_their_changes",
        ),
        (
            "internal: changes queued for one stream; for all streams",
            format!("{}; half the budget for gateway execution", bytes(changes::QUEUE_MAX_BYTES)),
            "the stream continues from the history",
            "http::changes::slow_and_resumed_streams_deliver_every_change_once",
        ),
        (
            "internal: streams that read from the history at a time",
            changes::CATCH_UPS_MAX.to_string(),
            "the others wait",
            "http::changes::more_streams_resume_than_can_read_the_history_at_once",
        ),
    ]
}
