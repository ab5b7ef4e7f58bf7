//! The REST endpoints for data and logins. The doc comments of handlers and their types become the API reference.
//!
//! A key is always in the query string or in the body. Proxies normalize paths, so a key in the path could reach the
//! node as another key.

mod row;
mod headers;
mod conditional;
mod kv;
mod keys;
mod txn;
mod range;
mod collections;
mod browse;
mod edit;
mod query;
mod changes;
mod feeds;
mod coordination;
mod pubsub;
mod batch;
mod graph;
mod graphql;
pub(super) mod session;
pub(super) mod constraints;

use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

pub use graph::GRAPH_READ_MAX_BYTES;
pub(super) use graph::{query_graph, write_graph};
pub use kv::BODY_MAX_BYTES;
pub(super) use kv::put as put_key;
pub use nodenomad_view::browse::content::PREVIEW_MAX_BYTES;
pub use query::QUERY_RESULT_MAX_BYTES;
pub use range::LIMIT_DEFAULT;
pub use txn::TXN_BODY_MAX_BYTES;

pub(super) fn router() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(kv::get, kv::put, kv::delete))
        .routes(routes!(kv::incr))
        .routes(routes!(edit::edit))
        .merge(keys::router())
        .routes(routes!(txn::txn))
        .routes(routes!(txn::snapshot))
        .routes(routes!(range::range))
        .routes(routes!(collections::read, collections::update))
        .routes(routes!(browse::overview))
        .routes(routes!(browse::keys))
        .routes(routes!(browse::key))
        .routes(routes!(query::query))
        .routes(routes!(changes::changes))
        .routes(routes!(pubsub::publish))
        .routes(routes!(pubsub::subscribe))
        .routes(routes!(batch::batch))
        .routes(routes!(session::whoami))
        .routes(routes!(session::log_in, session::log_out))
        .merge(graph::router())
        .merge(coordination::router())
        .merge(feeds::router())
        .routes(routes!(graphql::graphql))
}
