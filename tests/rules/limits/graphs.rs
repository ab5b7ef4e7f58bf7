//! Limits on graphs, their queries and their files.

use nodenomad_cmd::graph::draw::DRAWN_MAX;
use nodenomad_cmd::graph::files::property::PROPERTY_NAMES_MAX;
use nodenomad_graph::cypher::{
    CLAUSES_MAX, COLUMNS_MAX, COMPUTED_MAX_BYTES, CONCATENATION_MAX_BYTES, HOPS_MAX, ROW_STEPS_MAX,
    VALUE_DEPTH_MAX, VARIABLES_MAX,
};
use nodenomad_graph::{
    Budget, DELETION_ROWS, EDGE_MAX_BYTES, ID_MAX_BYTES, NAME_MAX_BYTES, NESTING_MAX, PENDING_DELETIONS_MAX,
    POSITION_MAX_BYTES, PREFIX_MAX_BYTES, TYPES_MAX, VERTEX_MAX_BYTES,
};
use nodenomad_graphql as graphql;
use nodenomad_http::rest::GRAPH_READ_MAX_BYTES;

use super::{NO_TEST, Row, bytes, duration};

pub fn rows() -> Vec<Row> {
    let budget = Budget::default();
    vec![
        (
            "length of a graph's prefix; of a vertex ID; of a label or edge type; of a string that orders edges",
            [PREFIX_MAX_BYTES, ID_MAX_BYTES, NAME_MAX_BYTES, POSITION_MAX_BYTES].map(bytes).join("; "),
            "rejected",
            "graph::layout::the_longest_names_fit_in_a_key",
        ),
        (
            "properties of a vertex; of an edge; nesting of a property",
            format!("{}; {}; {NESTING_MAX}", bytes(VERTEX_MAX_BYTES), bytes(EDGE_MAX_BYTES)),
            "rejected",
            "graph::layout::oversized_elements_are_rejected",
        ),
        (
            "edges, memory and time of a read (`--max-edges`, `--max-memory`, `--max-time`)",
            format!("{}; {}; {}", budget.edges, bytes(budget.bytes), duration(budget.time)),
            "the read fails, and names its step and the vertex with the most edges",
            "cluster::graph::large::a_read_over_its_budget_fails",
        ),
        ("memory of a graph read in the HTTP gateway", bytes(GRAPH_READ_MAX_BYTES), "status 413", NO_TEST),
        ("edge types in one hop", TYPES_MAX.to_string(), "rejected", NO_TEST),
        (
            "Cypher query: its clauses; its vertices, hops and variables; hops in one `MATCH`; columns",
            format!("{CLAUSES_MAX}; {VARIABLES_MAX}; {HOPS_MAX}; {COLUMNS_MAX}"),
            "rejected",
            "graph::cypher::unsupported_syntax_is_refused_by_name",
        ),
        (
            "string or list that `+` builds in Cypher",
            bytes(CONCATENATION_MAX_BYTES),
            "the query fails",
            NO_TEST,
        ),
        (
            "values that Cypher computes for one row",
            bytes(COMPUTED_MAX_BYTES),
            "the query fails",
            "graph::cypher::a_short_query_cannot_multiply_a_large_property",
        ),
        (
            "steps of Cypher's loops and `=~` for one row; nesting of a computed value",
            format!("{ROW_STEPS_MAX}; {VALUE_DEPTH_MAX}"),
            "the query fails",
            "graph::cypher::loops_take_bounded_time_and_memory",
        ),
        (
            "internal: edge rows that are deleted together with their vertex",
            DELETION_ROWS.to_string(),
            "the edges disappear at once, and are removed from storage afterwards",
            "cluster::graph::large::a_high_degree_vertex_is_read_extended_and_deleted",
        ),
        ("unfinished vertex deletions per graph", PENDING_DELETIONS_MAX.to_string(), "rejected", NO_TEST),
        ("property names in a CSV or GraphML export", PROPERTY_NAMES_MAX.to_string(), "rejected", NO_TEST),
        (
            "vertices or edges in a drawing",
            DRAWN_MAX.to_string(),
            "rejected",
            "cmd::graph::draw::a_large_result_is_refused",
        ),
        (
            "GraphQL query: its text; its variables; its depth; its fields, aliases and arguments; its cost",
            format!(
                "{0}; {0}; {1}; {2}; {3}",
                bytes(graphql::TEXT_MAX_BYTES),
                graphql::DEPTH_MAX,
                graphql::SELECTIONS_MAX,
                graphql::COST_MAX
            ),
            "rejected",
            "gateway::graphql::oversized_queries_are_refused",
        ),
        (
            "items in a GraphQL page; memory of a GraphQL request",
            format!("{}; {}", graphql::PAGE_MAX, bytes(graphql::MEMORY_MAX_BYTES)),
            "the response has an error and no data",
            "http::graphql::errors_and_limits_return_no_data",
        ),
        (
            "memory of the items in a GraphQL page",
            bytes(graphql::PAGE_MAX_BYTES),
            "the response has an error and no data",
            NO_TEST,
        ),
    ]
}
