//! Limits on queries and materialized views.

use nodenomad_api::data::query::QUERY_MEMORY_MAX_BYTES;
use nodenomad_http::rest::QUERY_RESULT_MAX_BYTES;
use nodenomad_model::data::materialized::{VIEW_ROWS_MAX, VIEWS_MAX};
use nodenomad_query::{NESTING_MAX, OPERANDS_MAX_BYTES, TEXT_MAX_BYTES, WORK_MAX_BYTES, json};
use nodenomad_sql::{Budget, COLUMNS_MAX, INDEX_ENTRIES_MAX};

use super::{NO_TEST, Row, bytes};

pub fn rows() -> Vec<Row> {
    const DEEP_AND_LARGE: &str = "query::tests::deep_and_large_expressions_are_refused";
    const ONE_ROW: &str = "query::tests::the_work_for_one_row_is_bounded";
    vec![
        (
            "text of a query; expressions in one clause",
            format!("{}; {COLUMNS_MAX}", bytes(TEXT_MAX_BYTES)),
            "rejected",
            NO_TEST,
        ),
        ("levels of an expression", NESTING_MAX.to_string(), "rejected", DEEP_AND_LARGE),
        (
            "intermediate results of a query on one row; operands that it reads for one row",
            format!("{}; {}", bytes(WORK_MAX_BYTES), bytes(OPERANDS_MAX_BYTES)),
            "the query fails",
            ONE_ROW,
        ),
        (
            "levels of a JSON value that a query reads",
            json::DEPTH_MAX.to_string(),
            "it counts as not JSON",
            DEEP_AND_LARGE,
        ),
        (
            "elements of a JSON value that a query uses; an array counts as 2, and an object as 10",
            json::VALUES_MAX.to_string(),
            "the query fails",
            ONE_ROW,
        ),
        (
            "memory for sorting and grouping (`nomad query --max-memory`); in the HTTP gateway",
            format!("{}; {}", bytes(Budget::MEMORY_DEFAULT_BYTES), bytes(QUERY_MEMORY_MAX_BYTES)),
            "the query fails",
            "cluster::query::a_query_over_its_budget_fails",
        ),
        (
            "rows of a REST response that is not streamed",
            bytes(QUERY_RESULT_MAX_BYTES),
            "status 413",
            NO_TEST,
        ),
        (
            "internal: matching entries of an index",
            INDEX_ENTRIES_MAX.to_string(),
            "the query scans its prefix instead",
            NO_TEST,
        ),
        ("materialized views", VIEWS_MAX.to_string(), "rejected", NO_TEST),
        (
            "rows of a materialized view",
            VIEW_ROWS_MAX.to_string(),
            "the view stops, and keeps its last rows",
            "cluster::views::a_view_can_replace_all_its_rows_but_not_exceed_the_limit",
        ),
    ]
}
