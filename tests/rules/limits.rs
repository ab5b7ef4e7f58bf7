//! Every limit of a node and of the command line, in one table: `LIMITS.md` is written from here, from the
//! constants themselves, and each row names the test that reaches it.
//!
//! `NODENOMAD_TEST_WRITE=1 cargo test --test rules limits` writes the file anew.

use std::path::Path;

use nodenomad::backup::{place, undo};
use nodenomad::client::{TRIES_MAX, TRIES_WITHIN};
use nodenomad::cmd::{context_file, lines, private_file};
use nodenomad::gateway::redis::script::{cache, calls, engine, interpreter, library, meter, pattern, value};
use nodenomad::gateway::redis::{self, arguments, multi, request, scan, usage};
use nodenomad::gateway::{memory, tls};
use nodenomad::model::evaluate::OPERATIONS_MAX;
use nodenomad::model::job::{migration, plan};
use nodenomad::model::key::{KEY_MAX_BYTES, VALUE_MAX_BYTES};
use nodenomad::model::memory::{BYTES_PER_CONNECTION, Budgets, GATEWAY_CONNECTIONS_MAX};
use nodenomad::model::time::CLOCK_BOUND_MS;
use nodenomad::model::{access, backup, repeat, retention, script, token, txn};
use nodenomad::net::rpc::{self, ServeLimits};
use nodenomad::net::transport::quic::{self, UNKNOWN, windows};
use nodenomad::net::transport::{CONNECT_TIMEOUT_MS, Class, IDLE_TIMEOUT_MS};
use nodenomad::net::{identity, peers};
use nodenomad::node::meta::controller::{logins, scripts, tokens};
use nodenomad::node::meta::join;
use nodenomad::node::raft::group::NO_QUORUM_AFTER;
use nodenomad::node::serve::{self, intake};
use nodenomad::node::{audit, http, messages, replica, sign_in, stall, store, wal};

const FILE: &str = "LIMITS.md";

const HEAD: &str = "\
# Limits

Everything that comes from outside is bounded before it is stored or decoded, and whatever meets a bound is told so. These
are all the bounds there are. They are constants unless a setting is named (`nomad config ls`); a test writes this table
from them, and each row names the test that reaches it (in `tests/`, or in the room it names).
";

/// What is bounded, by how much, what happens past it, which test reaches it.
type Row = (&'static str, String, &'static str, &'static str);

fn bytes(bytes: impl TryInto<u64>) -> String {
    let bytes = bytes.try_into().unwrap_or(u64::MAX);
    match bytes {
        _ if bytes != 0 && bytes.is_multiple_of(1 << 20) => format!("{} MiB", bytes >> 20),
        _ if bytes != 0 && bytes.is_multiple_of(1 << 10) => format!("{} KiB", bytes >> 10),
        _ => format!("{bytes} B"),
    }
}

fn ms(ms: u64) -> String {
    match ms {
        _ if ms.is_multiple_of(86_400_000) => format!("{} days", ms / 86_400_000),
        _ if ms.is_multiple_of(1000) => format!("{} s", ms / 1000),
        _ => format!("{ms} ms"),
    }
}

fn data() -> Vec<Row> {
    const RULES: &str = "cluster::access::requests_that_break_the_rules_are_answered_and_change_nothing";
    const PIECES: &str = "cluster::access::what_is_asked_for_beyond_a_bound_comes_in_pieces_or_is_refused";
    const TRANSACTIONS: &str =
        "cluster::transactions::what_no_transaction_may_be_is_refused_and_changes_nothing";
    let value = format!("{}, or less by the setting `value_max_bytes`", bytes(VALUE_MAX_BYTES));
    vec![
        ("a key", bytes(KEY_MAX_BYTES), "refused", RULES),
        ("a value", value, "refused", RULES),
        ("operations of one write", OPERATIONS_MAX.to_string(), "refused", RULES),
        ("bytes of one write", bytes(serve::WRITE_MAX_BYTES), "refused", RULES),
        ("keys of one transaction", txn::KEYS_MAX.to_string(), "refused", TRANSACTIONS),
        (
            "what one transaction writes; all of it, as it is sent",
            format!("{}; {}", bytes(txn::WRITTEN_MAX_BYTES), bytes(txn::BYTES_MAX)),
            "refused",
            TRANSACTIONS,
        ),
        (
            "bytes of a shard that transactions have locked",
            bytes(txn::HELD_MAX_BYTES),
            "answered busy; the client tries again",
            "model::txn::what_is_locked_is_bounded",
        ),
        (
            "transactions of which a shard remembers how they ended",
            txn::ENDED_MAX.to_string(),
            "the first to begin is forgotten; who asks is told that nobody knows",
            "model::txn::the_horizon_rises_when_too_much_is_remembered",
        ),
        ("rows of one page", serve::PAGE_MAX_ROWS.to_string(), "comes in pieces", PIECES),
        ("bytes of one page", bytes(serve::PAGE_MAX_BYTES), "comes in pieces", PIECES),
        (
            "a timestamp ahead of a node's time",
            ms(CLOCK_BOUND_MS),
            "its message is refused",
            "model::time::the_far_future_is_refused",
        ),
        (
            "clients whose retries a shard recognises",
            repeat::CLIENTS_MAX.to_string(),
            "the one silent longest is forgotten; its retry is answered unknown",
            "model::repeat::a_forgotten_client_is_answered_unknown_and_a_new_one_is_not",
        ),
        (
            "writes of one client number that await their answer",
            repeat::WINDOW_MAX.to_string(),
            "the oldest is refused; our client continues under a new number",
            "model::repeat::the_window_is_bounded",
        ),
    ]
}

fn node() -> Vec<Row> {
    const BUSY: &str = "answered busy; the client tries again";
    const SHARD: &str = "cluster::access::a_shard_with_too_much_to_do_says_so";
    const ELSEWHERE: &str = "sent away at once; the client looks where to go";
    vec![
        (
            "requests of clients under way",
            intake::REQUESTS_MAX.to_string(),
            BUSY,
            "cluster::access::a_node_with_too_much_to_do_says_so_and_serves_again",
        ),
        ("writes waiting for one shard", replica::QUEUE_MAX.to_string(), BUSY, SHARD),
        ("reads waiting for one shard", replica::READERS_MAX.to_string(), BUSY, SHARD),
        (
            "requests waiting until it is known who leads a shard",
            replica::WAITING_MAX.to_string(),
            ELSEWHERE,
            "cluster::access::only_so_many_wait_for_a_leader",
        ),
        (
            "requests waiting for keys that go to another shard",
            serve::EARLY_MAX.to_string(),
            ELSEWHERE,
            "cluster::split::a_shard_that_is_being_made_is_waited_for",
        ),
        (
            "questions of those who watch keys that wait for something to happen",
            serve::LISTENERS_MAX.to_string(),
            "answered at once; asked again a little later",
            "cluster::feed::who_finds_no_place_to_wait_hears_all_the_same",
        ),
        (
            "bytes of changes that a shard keeps for them",
            bytes(store::KEPT_MAX_BYTES),
            "read from history, as far as that reaches",
            "node::store::tests::feeds::who_has_fallen_behind_what_is_kept_misses_nothing",
        ),
        (
            "bytes of the log that wait for the disk",
            bytes(wal::BACKLOG_MAX_BYTES),
            "what follows waits",
            "node::wal::a_log_that_hangs_holds_a_bounded_backlog_and_goes_on",
        ),
        (
            "starts on a disk that others fill to the last byte each time",
            wal::STARTS_WITHOUT_ROOM.to_string(),
            "refused until there is room; nothing is lost",
            "node::wal::tests::ballast::a_log_opens_without_a_byte_free",
        ),
        (
            "time in which no majority acknowledges a leader that is awake",
            ms(NO_QUORUM_AFTER.as_millis() as u64),
            "it says nothing for as long, so that others may lead",
            "node::replication::raft::group::whoever_is_acknowledged_speaks_and_whoever_is_not_falls_silent_for_a_while",
        ),
        (
            "time in which the disk finishes nothing",
            ms(stall::STALL_AFTER.as_millis() as u64),
            "the node gives up what it leads until the disk goes on",
            "cluster::disk::a_disk_that_hangs_under_leaders_costs_seconds_and_no_write",
        ),
        (
            "time of one request, whatever it asks for",
            ms(serve::TIMEOUT_MAX.as_millis() as u64),
            "answered out of time, or unknown",
            "cluster::access::a_request_does_not_wait_for_ever",
        ),
    ]
}

fn memory_budgets() -> Vec<Row> {
    const BUSY: &str = "answered busy; the client tries again";
    const STRESS: &str = "redis::memory::a_hundred_greedy_connections_stay_within_the_limit";
    let of =
        |budget: fn(&Budgets) -> u64| [1, 4, 32].map(|gib| bytes(budget(&Budgets::of(gib << 30)))).join("; ");
    vec![
        (
            "writes that are not flushed, or less by the setting `memtable_bytes`",
            of(|it| it.memtables),
            "writes slow down, and wait at twice as much",
            "node::store::budget::the_further_over_the_longer",
        ),
        (
            "pages of the shards' files",
            format!("{}, and {} for each file", of(|it| it.page_cache), bytes(store::CACHE_MIN_BYTES)),
            "read again when they are needed",
            "node::store::cache::many_files_share_one_budget",
        ),
        (
            "native requests in progress",
            of(|it| it.requests),
            BUSY,
            "node::serve::intake::bytes_are_counted_and_the_next_is_refused",
        ),
        (
            "large native responses that are not read",
            of(|it| it.responses),
            BUSY,
            "node::serve::intake::large_answers_are_counted_until_they_are_gone",
        ),
        (
            "published messages that are not read",
            of(|it| it.messages),
            "the slowest subscribers are disconnected",
            "node::messages::listeners::past_the_budget_the_slowest_subscriber_is_evicted",
        ),
        (
            "gateway requests that are incomplete or queued",
            of(|it| it.gateway_requests),
            "the request waits, then is refused",
            STRESS,
        ),
        (
            "what gateway requests read, write and reply",
            of(|it| it.gateway_execution),
            "the request waits, then is refused",
            STRESS,
        ),
        ("running scripts", of(|it| it.gateway_scripts), "the next script waits", STRESS),
    ]
}

fn connections() -> Vec<Row> {
    const PLACES: &str = "net::transport::quic::places::\
        one_address_cannot_take_all_connections_and_clients_leave_room_for_members";
    vec![
        ("connections", quic::CONNECTIONS_MAX.to_string(), "refused", PLACES),
        (
            "connections of one address (IPv6: of one /64)",
            quic::CONNECTIONS_PER_ADDRESS_MAX.to_string(),
            "refused",
            PLACES,
        ),
        ("connections of clients", quic::CLIENTS_MAX.to_string(), "refused; the rest is for members", PLACES),
        (
            "connections without an identity",
            quic::STRANGERS_MAX.to_string(),
            "refused",
            "net::transport::quic::strangers_are_few",
        ),
        (
            "handshakes under way",
            quic::HANDSHAKES_MAX.to_string(),
            "refused",
            "net::transport::quic::places::one_address_cannot_take_all_handshakes_and_all_cannot_take_more",
        ),
        (
            "handshakes of one address",
            quic::HANDSHAKES_PER_ADDRESS_MAX.to_string(),
            "refused",
            "hostile::a_cluster_among_strangers",
        ),
        (
            "handshakes with unproved addresses, in all and of one",
            format!("{}; {}", quic::HANDSHAKES_UNCHECKED_MAX, quic::HANDSHAKES_UNCHECKED_PER_ADDRESS_MAX),
            "the address must be proved first",
            "net::transport::quic::places::an_address_must_be_proved_when_it_or_everybody_has_many_handshakes",
        ),
        ("a handshake", ms(quic::HANDSHAKE_TIMEOUT_MS), "given up", "hostile::a_cluster_among_strangers"),
        (
            "a connection without a sign of life",
            ms(IDLE_TIMEOUT_MS),
            "gone",
            "net::transport::sim::a_death_is_noticed_after_the_idle_time_out",
        ),
        (
            "an attempt to connect",
            format!(
                "{}, then {} to {} of pause",
                ms(CONNECT_TIMEOUT_MS),
                ms(peers::BACKOFF_MIN_MS),
                ms(peers::BACKOFF_MAX_MS)
            ),
            "tried again",
            "net::peers::after_a_failure_everybody_fails_fast_until_the_next_attempt",
        ),
    ]
}

fn streams() -> Vec<Row> {
    let of = |show: fn(&ServeLimits) -> usize| {
        let each = [Class::Control, Class::Bulk, Class::Client, Class::Join]
            .map(|class| show(&ServeLimits::for_class(class)));
        format!(
            "{} of members, {} of these for bulk, {} of clients, {} of joiners",
            each[0], each[1], each[2], each[3]
        )
    };
    let usual = ServeLimits::for_class(Class::Client);
    let windows = format!(
        "{} unknown, {} clients, {} members, {} of these for bulk",
        bytes(UNKNOWN.window_bytes),
        bytes(windows(Class::Client).window_bytes),
        bytes(windows(Class::Control).window_bytes),
        bytes(windows(Class::Bulk).window_bytes)
    );
    vec![
        (
            "a frame; a client's call; one that shares a stream; the same for bulk; one of a joiner",
            format!(
                "{}; {}; {}; {}; {}",
                bytes(rpc::FRAME_MAX_BYTES),
                bytes(rpc::CLIENT_CALL_MAX_BYTES),
                bytes(rpc::INLINE_MAX_BYTES),
                bytes(rpc::BULK_INLINE_MAX_BYTES),
                bytes(ServeLimits::for_class(Class::Join).frame_max_bytes)
            ),
            "the connection is closed",
            "net::rpc::garbage_costs_the_connection",
        ),
        (
            "memory for what was only announced",
            "none".to_owned(),
            "taken as bytes come",
            "net::rpc::memory_is_taken_only_for_bytes_that_came",
        ),
        (
            "calls under way",
            of(|limits| limits.calls_in_flight),
            "nothing more is read",
            "net::rpc::tests::limits::calls_of_a_connection_are_counted_and_the_next_waits",
        ),
        (
            "large calls under way",
            of(|limits| limits.large_calls),
            "the next waits",
            "net::rpc::tests::limits::large_calls_of_a_connection_are_counted_and_the_next_waits",
        ),
        (
            "streams",
            of(|limits| limits.streams),
            "the next waits",
            "net::rpc::tests::limits::streams_of_a_connection_are_counted_and_the_next_waits",
        ),
        (
            "bytes that came and nobody has read",
            windows,
            "the sender waits",
            "hostile::a_cluster_among_strangers",
        ),
        (
            "bytes of answers not taken",
            format!("{}, {}", bytes(usual.output_pause_bytes), bytes(usual.output_max_bytes)),
            "nothing more is read; the connection is closed",
            "net::rpc::too_many_bytes_of_answers_cut_the_connection_off",
        ),
        (
            "an answer of which nothing is taken",
            ms(usual.stall_ms),
            "the connection is closed",
            "net::rpc::whoever_takes_no_answers_is_cut_off",
        ),
        (
            "a joiner's connection",
            ms(ServeLimits::for_class(Class::Join).lifetime_ms),
            "closed",
            "net::rpc::connections_of_joiners_end_by_themselves",
        ),
        (
            "calls of one caller without an answer; bytes of them not sent",
            format!("{}; {}", rpc::CALLS_IN_FLIGHT_MAX, bytes(rpc::CALLS_QUEUED_MAX_BYTES)),
            "refused at once, not sent",
            "net::rpc::what_waits_is_bounded_in_bytes",
        ),
    ]
}

fn web() -> Vec<Row> {
    vec![
        (
            "connections; of one address",
            format!("{}; {}", http::CONNECTIONS_MAX, http::CONNECTIONS_PER_ADDRESS_MAX),
            "answered 503",
            "node::http::guests_are_counted_in_all_and_by_address",
        ),
        (
            "the head of a request: bytes; lines",
            format!("{}; {}", bytes(http::HEAD_MAX_BYTES), http::HEADERS_MAX),
            "answered 431",
            "node::http::heads_are_bounded_and_garbage_is_answered",
        ),
        (
            "time for it",
            ms(http::HEAD_TIMEOUT_MS),
            "closed",
            "node::http::slow_heads_take_no_more_than_their_places_and_their_time",
        ),
        (
            "time of a connection, which carries one request",
            ms(http::CONNECTION_TIMEOUT_MS),
            "closed",
            "node::http::a_reader_that_never_reads_is_out_of_time",
        ),
    ]
}

fn joining() -> Vec<Row> {
    const TOKENS: &str = "cluster::access::tokens_are_bounded_in_number_uses_and_time";
    vec![
        ("tokens", tokens::TOKENS_MAX.to_string(), "refused", TOKENS),
        ("uses of one", token::USES_MAX.to_string(), "refused", TOKENS),
        ("life of one", ms(tokens::TOKEN_MAX_MS), "refused", TOKENS),
        (
            "names in a request to join; the certificate request",
            format!(
                "{}; {}, signed up to {}",
                bytes(join::NAME_MAX_BYTES),
                bytes(join::CSR_MAX_BYTES),
                bytes(identity::authority::REQUEST_MAX_BYTES)
            ),
            "refused",
            "cluster::access::nobody_speaks_for_another",
        ),
    ]
}

fn access() -> Vec<Row> {
    const ACCESS: &str = "model::access::directory::there_is_room_for_so_many";
    const PASSWORDS: &str = "node::sign_in::tests::few_passwords_are_checked_at_a_time";
    vec![
        (
            "users; roles that are not always there",
            format!("{}; {}", access::USERS_MAX, access::ROLES_MAX),
            "refused",
            ACCESS,
        ),
        (
            "certificates, tokens and passwords of one user",
            access::CREDENTIALS_MAX.to_string(),
            "refused; what has expired makes room",
            ACCESS,
        ),
        (
            "rules of one role",
            access::RULES_MAX.to_string(),
            "refused",
            "model::access::a_role_is_checked_whole",
        ),
        (
            "passwords checked at a time; that wait to be",
            format!("{}; {}", sign_in::CHECKS_MAX, sign_in::WAITING_MAX),
            "told to come again",
            PASSWORDS,
        ),
        (
            "a password",
            bytes(identity::password::PASSWORD_MAX_BYTES),
            "refused",
            "node::sign_in::tests::a_wrong_secret_tells_nothing",
        ),
        (
            "certificates given for one password or token",
            logins::LOGINS_MAX.to_string(),
            "the oldest makes room",
            "node::meta::controller::logins::the_oldest_login_makes_room",
        ),
        (
            "life of a user's token",
            ms(logins::USER_TOKEN_MAX_MS),
            "refused",
            "cli_login::secrets_open_doors_and_are_nowhere_else",
        ),
        (
            "files of the audit log",
            format!("{} of {}", audit::files::FILES_MAX, bytes(audit::files::FILE_MAX_BYTES)),
            "the oldest goes",
            "node::audit::files::the_oldest_file_goes",
        ),
        (
            "lines of it that wait for the disk",
            audit::QUEUE_MAX.to_string(),
            "lost; a later line says how many",
            "node::audit::tests::what_finds_no_way_is_counted_and_told",
        ),
        (
            "refusals and logins listed a minute: of one asker; askers",
            format!("{}; {}", audit::floods::LISTED_MAX, audit::floods::ASKERS_MAX),
            "counted",
            "node::audit::floods::only_so_many_askers_are_listed",
        ),
    ]
}

fn redis() -> Vec<Row> {
    const REQUEST: &str =
        "gateway::resp::request::what_is_too_much_or_no_protocol_ends_it_with_the_words_of_redis";
    const TOO_MUCH: &str = "redis::what_is_queued_and_watched_is_bounded";
    const SECURE: &str = "gateway::tls::one_address_leaves_turns_for_others";
    vec![
        (
            "TLS handshakes under way; of one address",
            format!("{}; {}", tls::HANDSHAKES_MAX, tls::HANDSHAKES_PER_ADDRESS_MAX),
            "the next ones wait for their turn",
            SECURE,
        ),
        (
            "connections to all gateways of a node; from one address",
            format!(
                "one for each {} of the memory limit, up to {GATEWAY_CONNECTIONS_MAX}; five sixths of these",
                bytes(BYTES_PER_CONNECTION)
            ),
            "refused as Redis does",
            "redis::tools::a_crowd_has_room_and_who_comes_then_is_told",
        ),
        (
            "a command of somebody who has not signed in; one of its words",
            format!("{} words; {}", request::STRANGER_WORDS_MAX, bytes(request::STRANGER_WORD_MAX_BYTES)),
            "the connection is closed with Redis' words",
            REQUEST,
        ),
        (
            "words of a command; one word; all",
            format!(
                "{}; {}; {}",
                request::WORDS_MAX,
                bytes(request::WORD_MAX_BYTES),
                bytes(request::COMMAND_MAX_BYTES)
            ),
            "the connection is closed with Redis' words",
            REQUEST,
        ),
        (
            "commands buffered while a client does not read its replies",
            bytes(redis::READ_AHEAD_MAX_BYTES),
            "the gateway stops reading, and closes the connection after 60 s",
            "redis::memory::a_client_that_never_reads_is_not_buffered_without_bound",
        ),
        (
            "the time that a command waits for memory",
            ms(memory::WAIT_MAX.as_millis() as u64),
            "answered `OOM`; nothing changed",
            "gateway::memory::requests_that_grow_as_they_read_take_turns",
        ),
        ("a command that is typed in a line", bytes(request::LINE_MAX_BYTES), "likewise", REQUEST),
        (
            "commands in one `MULTI`; their words",
            format!("{}; {}", multi::QUEUED_MAX, bytes(multi::QUEUED_MAX_BYTES)),
            "refused, and `EXEC` as well",
            TOO_MUCH,
        ),
        ("what a command reads, or all of one `MULTI`", bytes(usage::READ_MAX_BYTES), "refused", TOO_MUCH),
        ("keys that one connection watches", multi::WATCHED_MAX.to_string(), "refused", TOO_MUCH),
        (
            "a published message; what waits for somebody who listens",
            format!(
                "{}; {} messages or {}",
                bytes(messages::MESSAGE_MAX_BYTES),
                messages::WAITING_MAX,
                bytes(messages::WAITING_MAX_BYTES)
            ),
            "refused; the connection is closed",
            "redis::who_is_too_slow_to_listen_is_closed",
        ),
        (
            "channels and patterns that a connection listens to; different patterns at a node",
            format!("{}; {}", messages::CHANNELS_MAX, messages::PATTERNS_MAX),
            "refused",
            "node::messages::listeners::patterns_on_one_node_are_bounded",
        ),
        (
            "elements that a command draws where one may come again; their bytes",
            format!("{}; {}", arguments::DRAWN_MAX, bytes(arguments::DRAWN_MAX_BYTES)),
            "refused",
            "gateway::redis::collections::no_answer_is_larger_than_can_be_sent",
        ),
        (
            "scans that a node remembers",
            format!("{}, with keys of {}", scan::CURSORS_MAX, bytes(scan::CURSORS_MAX_BYTES)),
            "the oldest is answered `invalid cursor`",
            "gateway::redis::scan::a_cursor_is_a_number_that_leads_back",
        ),
    ]
}

fn lua() -> Vec<Row> {
    const MEMORY: &str = "gateway::lua::tests::memory_is_bounded_and_given_back";
    vec![
        (
            "what a script computes; all of it, what it waits for included",
            format!(
                "{}; {}",
                ms(meter::COMPUTING_MAX.as_millis() as u64),
                ms(meter::RUN_MAX.as_millis() as u64)
            ),
            "it is stopped, and nothing has changed",
            "gateway::lua::tests::a_script_ends_soon_after_its_time_whatever_it_does",
        ),
        (
            "memory of one; what a single call of a library takes beside it",
            format!("{}; {}", bytes(interpreter::MEMORY_MAX_BYTES), bytes(library::ROOM_BYTES)),
            "`not enough memory`, an error of the script",
            MEMORY,
        ),
        (
            "scripts that a node runs at a time",
            format!(
                "one for each {} of their memory budget, up to {}",
                bytes(engine::RUNNING_BYTES),
                engine::RUNNING_MAX
            ),
            "the next waits",
            "gateway::lua::engine::only_so_many_run_and_each_can_be_ended_by_its_user",
        ),
        (
            "scripts that are loaded; all; one",
            format!(
                "{}; {}; {}",
                scripts::LOADED_MAX,
                bytes(scripts::LOADED_MAX_BYTES),
                bytes(scripts::SCRIPT_MAX_BYTES)
            ),
            "those loaded first are forgotten; refused",
            "node::meta::controller::scripts::the_first_that_were_loaded_make_room",
        ),
        (
            "scripts that a node knows",
            format!("{}, {}", cache::KNOWN_MAX, bytes(cache::KNOWN_MAX_BYTES)),
            "the one not asked for longest is forgotten",
            "gateway::redis::script::cache::what_was_not_asked_for_goes_first",
        ),
        (
            "messages that one publishes",
            format!("{}, {}", calls::PUBLISHED_MAX, bytes(calls::PUBLISHED_MAX_BYTES)),
            "refused",
            "redis::scripts::what_a_script_publishes_leaves_with_the_commit",
        ),
        (
            "lines that one writes into the log",
            library::LOG_LINES_MAX.to_string(),
            "left out",
            "gateway::lua::tests::a_script_writes_few_lines_into_the_log",
        ),
        (
            "tables within tables; repetitions and captures in a pattern",
            format!("{}; {}", value::DEPTH_MAX, pattern::DEPTH_MAX),
            "refused",
            "gateway::lua::json::depth_is_bounded",
        ),
    ]
}

fn moves() -> Vec<Row> {
    vec![
        (
            "moves under way, those included that can still be undone",
            migration::MOVES_MAX.to_string(),
            "refused",
            "model::job::migration::moves_at_a_time_are_bounded",
        ),
        (
            "moves of one plan that is applied",
            plan::MOVES_MAX.to_string(),
            "refused",
            "model::job::plan::what_a_plan_was_made_for",
        ),
    ]
}

fn backups() -> Vec<Row> {
    vec![
        (
            "keys that `nomad restore --from history` changes at one moment; what it writes to them",
            format!("{}; {}", undo::CHANGES_MAX, bytes(undo::CHANGES_MAX_BYTES)),
            "more change part by part",
            "cli_backup::what_was_lost_comes_back",
        ),
        (
            "history in a shard",
            format!("as much as lives there, or {}", bytes(retention::HISTORY_FREE_BYTES)),
            "`retention_ms` is shortened in proportion, but not below the time of a commit",
            "model::retention::it_is_shortened_by_what_history_takes_but_outlasts_a_commit",
        ),
        (
            "backups for which history is held at a time; for how long, unless that is renewed",
            format!("{}; {}", backup::HOLDS_MAX, ms(backup::HOLD_MAX_MS)),
            "the next ones are refused, and do without; it ends",
            "cluster::backup::so_many_hold_history_at_a_time",
        ),
        (
            "history that is held for them in a shard",
            format!(
                "{} times what lives there, or {}",
                backup::HELD_MAX_TIMES,
                bytes(backup::HELD_MAX_BYTES)
            ),
            "it is let go as usual, and the backup goes on at a later time",
            "model::backup::what_is_held_stays_as_long_as_it_is_held",
        ),
        (
            "how far back the log of backups is to reach",
            format!(
                "{} hour to {} days",
                backup::LOG_KEEP_MIN_MS / 3_600_000,
                backup::LOG_KEEP_MAX_MS / 86_400_000
            ),
            "refused",
            "cluster::backup::log::a_log_that_was_outrun_begins_anew",
        ),
        (
            "a file of a backup; its name",
            format!("{}; {}", bytes(place::FILE_MAX_BYTES), bytes(place::NAME_MAX_BYTES)),
            "refused",
            "backup::place::tests::a_folder_says_why_it_cannot",
        ),
        (
            "files that are listed at once where backups lie",
            place::FILES_MAX.to_string(),
            "refused",
            "backup::place::tests::only_so_many_files_are_listed",
        ),
        (
            "the time that one file there may take",
            ms(place::WAIT_MAX.as_millis() as u64),
            "the place cannot be used now",
            "backup::place::tests::a_disk_that_hangs_is_not_waited_for_for_ever",
        ),
    ]
}

fn typed() -> Vec<Row> {
    const AMBIGUOUS: &str = "cmd::kv::batch::ambiguous_input_is_refused_with_its_line_and_cause";
    vec![
        (
            "lines above the header of a CSV file; cells of one row",
            format!(
                "{}; {}",
                nodenomad::cmd::kv::batch::TITLE_LINES_MAX,
                nodenomad::cmd::kv::batch::CELLS_MAX
            ),
            "refused",
            AMBIGUOUS,
        ),
        (
            "a line of `nomad kv batch`",
            bytes(lines::LINE_MAX_BYTES),
            "refused by its number",
            "cmd::lines::a_line_without_end_is_refused_by_its_number",
        ),
        (
            "a context file",
            bytes(private_file::FILE_MAX_BYTES),
            "refused",
            "client::private_file::a_huge_file_is_refused",
        ),
        (
            "endpoints it names",
            context_file::ENDPOINTS_MAX.to_string(),
            "refused",
            "cmd::context_file::endpoints_follow_the_members_but_not_off_the_map",
        ),
        (
            "a script of a transaction; an `if` within others",
            format!("{}; {}", bytes(script::SCRIPT_MAX_BYTES), script::DEPTH_MAX),
            "refused",
            "model::script::depth_and_length_are_bounded",
        ),
        (
            "tries of a transaction that others get in the way of",
            format!("{}, within {}", TRIES_MAX, ms(TRIES_WITHIN.as_millis() as u64)),
            "it fails, and names the key",
            "client::tests::txns::tries_are_bounded_and_the_key_is_named",
        ),
    ]
}

fn table() -> Vec<(&'static str, Vec<Row>)> {
    vec![
        ("Data", data()),
        ("A node", node()),
        ("Its memory, at limits of 1, 4 and 32 GiB (`nomad serve --memory`)", memory_budgets()),
        ("Its connections (QUIC)", connections()),
        ("One connection", streams()),
        ("HTTP", web()),
        ("Joining", joining()),
        ("Access", access()),
        ("The Redis door", redis()),
        ("Scripts at the Redis door", lua()),
        ("Moves", moves()),
        ("Backups", backups()),
        ("The command line", typed()),
    ]
}

fn page() -> String {
    let mut page = HEAD.to_owned();
    for (title, rows) in table() {
        page += &format!("\n## {title}\n\n| what | at most | past it | reached by |\n|---|---|---|---|\n");
        for (what, bound, past, test) in rows {
            page += &format!("| {what} | {bound} | {past} | `{test}` |\n");
        }
    }
    page
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

#[test]
fn the_page_is_up_to_date() {
    let file = root().join(FILE);
    if std::env::var_os("NODENOMAD_TEST_WRITE").is_some() {
        std::fs::write(&file, page()).unwrap();
    }
    let committed = std::fs::read_to_string(&file).unwrap_or_default();
    assert!(
        committed == page(),
        "{FILE} differs; refresh with NODENOMAD_TEST_WRITE=1 cargo test --test rules limits"
    );
}

fn sources(dir: &Path, texts: &mut Vec<(String, String)>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        match path.extension() {
            None if path.is_dir() => sources(&path, texts),
            Some(extension) if extension == "rs" => {
                let name = path.strip_prefix(root()).unwrap().to_str().unwrap().to_owned();
                texts.push((name, std::fs::read_to_string(&path).unwrap()));
            }
            _ => {}
        }
    }
}

#[test]
fn each_limit_is_reached_by_a_test_that_exists() {
    let mut texts = Vec::new();
    sources(&root().join("src"), &mut texts);
    sources(&root().join("tests"), &mut texts);
    let rows = table().into_iter().flat_map(|(_, rows)| rows);
    let missing: Vec<&str> = rows
        .map(|(_, _, _, test)| test)
        .filter(|test| {
            let (room, name) = test.rsplit_once("::").unwrap();
            let room = room.replace("::", "/");
            let function = format!("fn {name}(");
            !texts.iter().any(|(path, text)| path.contains(&room) && text.contains(&function))
        })
        .collect();
    assert!(missing.is_empty(), "no such tests: {missing:#?}");
}
