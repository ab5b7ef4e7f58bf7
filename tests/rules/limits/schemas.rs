//! Limits on schemas, indexes and the write fence.

use nodenomad_client::schema::{
    COMPOSITION_MAX, GROUP_MAX_BYTES, GROUP_ROWS_MAX, GROUPS_MAX, INDEX_FIELDS_MAX, INDEXED_ITEMS_MAX,
    INDEXES_MAX, PATTERNS_SIZE_MAX, SCHEMAS_MAX, TEXT_MAX_BYTES, VALIDATION_DEPTH_MAX, VALIDATION_STEPS_MAX,
    VERSIONS_KEPT,
};
use nodenomad_model::shard::fence::{GUARDS_MAX, PENDING_MAX, PREFIX_MAX_BYTES};
use nodenomad_node::features::txn::INDEX_CHANGES_MAX;
use nodenomad_operator::SCHEMA_JOBS_MAX;
use nodenomad_query::pattern;

use super::{NO_TEST, Row, bytes};

pub fn rows() -> Vec<Row> {
    vec![
        ("schemas in a cluster", SCHEMAS_MAX.to_string(), "the schema is refused", NO_TEST),
        (
            "text of a schema; its prefix; its indexes",
            format!("{}; {}; {INDEXES_MAX}", bytes(TEXT_MAX_BYTES), bytes(PREFIX_MAX_BYTES)),
            "the schema is refused",
            "schema::unsupported_or_contradictory_definitions_are_refused",
        ),
        (
            "fields of an index",
            INDEX_FIELDS_MAX.to_string(),
            "the schema is refused",
            "schema::tests::indexes::wrong_declarations_are_refused",
        ),
        (
            "indexed array items of one row",
            INDEXED_ITEMS_MAX.to_string(),
            "the write is refused",
            "cluster::query::indexes::several_fields_are_unique_together",
        ),
        (
            "elements of a regular expression, counting each repetition; nesting of its groups",
            format!("{}; {}", pattern::SIZE_MAX, pattern::NESTING_MAX),
            "the schema or the query is refused",
            "query::pattern::unsupported_and_oversized_patterns_are_refused",
        ),
        (
            "elements of all patterns in a schema; nesting of references and alternatives for one value",
            format!("{PATTERNS_SIZE_MAX}; {COMPOSITION_MAX}"),
            "the schema is refused",
            "schema::tests::composition::unsafe_or_unsupported_subschemas_are_refused",
        ),
        (
            "steps to validate a value against references, alternatives or patterns, fewer for a short value; depth of the subschemas applied",
            format!("{VALIDATION_STEPS_MAX}; {VALIDATION_DEPTH_MAX}"),
            "the write is refused",
            "schema::tests::composition::the_work_for_one_value_is_bounded",
        ),
        (
            "stored versions of a schema",
            VERSIONS_KEPT.to_string(),
            "the oldest is deleted",
            "cluster::schema::changes::only_the_last_hundred_versions_are_kept",
        ),
        (
            "consecutive rows that exchange unique values in a schema migration; their size; such runs of rows",
            format!("{GROUP_ROWS_MAX}; {}; {GROUPS_MAX}", bytes(GROUP_MAX_BYTES)),
            "the migration is refused before its first write",
            "client::schema::unique::a_group_is_bounded",
        ),
        (
            "index entries that one transaction changes",
            INDEX_CHANGES_MAX.to_string(),
            "the transaction is refused",
            NO_TEST,
        ),
        (
            "prefixes with indexes, graphs, views or available writes; prefixes with a change that is not in force",
            format!("{GUARDS_MAX}; {PENDING_MAX}"),
            "the change is refused",
            NO_TEST,
        ),
        (
            "schema operations that a node runs for REST requests",
            SCHEMA_JOBS_MAX.to_string(),
            "status 503",
            NO_TEST,
        ),
    ]
}
