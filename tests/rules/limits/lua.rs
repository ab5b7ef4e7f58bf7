//! Limits on Lua scripts in the Redis gateway.

use nodenomad_node::meta::controller::records::scripts;
use nodenomad_redis::script::{
    cache, calls, engine, functions, interpreter, json, libraries, library, pattern, time_limit, value,
};

use super::{NO_TEST, Row, bytes, duration};

pub fn rows() -> Vec<Row> {
    const MEMORY: &str = "gateway::lua::tests::memory_is_bounded_and_released";
    vec![
        (
            "computing time of a script; total run time, including waiting",
            format!("{}; {}", duration(time_limit::COMPUTE_TIME_MAX), duration(time_limit::TOTAL_TIME_MAX)),
            "the script is stopped, and nothing is changed",
            "gateway::lua::tests::every_endless_script_stops_soon_after_its_time_limit",
        ),
        (
            "memory per script; additional memory for a single library call",
            format!("{}; {}", bytes(interpreter::MEMORY_MAX_BYTES), bytes(library::CALL_BUDGET_BYTES)),
            "the script gets a `not enough memory` error",
            MEMORY,
        ),
        (
            "concurrently running scripts per node",
            format!(
                "one per {} of the script memory budget, up to {}",
                bytes(engine::BYTES_PER_SCRIPT),
                engine::CONCURRENT_SCRIPTS_MAX
            ),
            "the next script waits",
            "gateway::lua::engine::concurrency_is_limited_and_users_can_kill_their_scripts",
        ),
        (
            "loaded scripts; their total size; size of one script",
            format!(
                "{}; {}; {}",
                scripts::LOADED_MAX,
                bytes(scripts::LOADED_MAX_BYTES),
                bytes(scripts::SCRIPT_MAX_BYTES)
            ),
            "the earliest loaded scripts are evicted; an oversized script is rejected",
            "node::meta::controller::records::scripts::oldest_scripts_are_evicted_first",
        ),
        (
            "internal: scripts cached per node",
            format!("{}, {}", cache::CACHED_MAX, bytes(cache::CACHED_MAX_BYTES)),
            "the least recently used script is evicted",
            "gateway::redis::script::cache::least_recently_used_script_is_evicted_first",
        ),
        (
            "function libraries; their total size",
            format!("{}; {}", libraries::LIBRARIES_MAX, bytes(libraries::LIBRARIES_MAX_BYTES)),
            "rejected",
            "gateway::redis::script::libraries::number_and_size_of_libraries_are_bounded",
        ),
        (
            "functions in a library; length of a name or description",
            format!("{}; {}", functions::FUNCTIONS_MAX, bytes(functions::TEXT_MAX_BYTES)),
            "rejected",
            "gateway::lua::tests::loading_a_library_is_bounded",
        ),
        (
            "messages published per script run",
            format!("{}, {}", calls::PUBLISHED_MAX, bytes(calls::PUBLISHED_MAX_BYTES)),
            "rejected",
            "process::redis::scripts::messages_of_a_script_are_published_on_commit",
        ),
        (
            "internal: log lines written per script run",
            library::LOG_LINES_MAX.to_string(),
            "further lines are dropped",
            "gateway::lua::tests::exceeding_the_log_line_limit_is_not_an_error",
        ),
        (
            "internal: length of a log line",
            bytes(library::LOG_LINE_MAX_BYTES),
            "the line is truncated",
            NO_TEST,
        ),
        (
            "nesting depth of tables; repetitions and captures in a pattern",
            format!("{}; {}", value::DEPTH_MAX, pattern::DEPTH_MAX),
            "rejected",
            "gateway::lua::json::depth_is_bounded",
        ),
        ("captures in a pattern", pattern::CAPTURES_MAX.to_string(), "rejected", NO_TEST),
        (
            "nesting depth in `cjson.decode`, regardless of `decode_max_depth`",
            json::DECODE_DEPTH_MAX.to_string(),
            "rejected",
            "process::redis::tools::a_deeply_nested_document_fails_only_the_script",
        ),
    ]
}
