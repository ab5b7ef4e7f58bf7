//! Limits on the operator endpoints of the HTTP gateway.

use nodenomad_operator::{ENDED_MIGRATIONS_MAX, PASSWORD_HASHES_MAX, RECENT_MS, VERSIONS_MAX, WAIT_MAX_MS};

use super::{NO_TEST, Row, ms};

pub fn rows() -> Vec<Row> {
    vec![
        (
            "`wait_ms` of a request for a migration or a job",
            ms(WAIT_MAX_MS),
            "status 400",
            "http::operator::wrong_requests_get_exact_statuses",
        ),
        (
            "internal: versions of the shard table that a node keeps for `/v1/monitor` cursors",
            VERSIONS_MAX.to_string(),
            "an older cursor gets the whole table",
            "gateway::operator::cursor::only_changed_rows_remain_until_the_version_is_evicted",
        ),
        (
            "internal: age of the samples and events in `/v1/monitor`; number of its ended migrations",
            format!("{}; {ENDED_MIGRATIONS_MAX}", ms(RECENT_MS)),
            "older ones are in `/v1/history`, `/v1/events` and `/v1/migrations`",
            NO_TEST,
        ),
        (
            "internal: new passwords that a node hashes at a time",
            PASSWORD_HASHES_MAX.to_string(),
            "requests wait",
            NO_TEST,
        ),
    ]
}
