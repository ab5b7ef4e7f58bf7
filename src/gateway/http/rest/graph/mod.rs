//! `/v1/graph`: property graphs. The gateway runs the graph library with the caller's permissions.

mod model;
mod write;
mod read;
mod rpc;

use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

pub use model::problem;
pub use read::GRAPH_READ_MAX_BYTES;
pub use rpc::{query_graph, write_graph};

pub(super) fn router() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(write::create))
        .routes(routes!(read::get_vertex, write::put_vertex, write::delete_vertex))
        .routes(routes!(read::get_edge, write::put_edge, write::delete_edge))
        .routes(routes!(write::batch))
        .routes(routes!(read::neighbors))
        .routes(routes!(read::path))
        .routes(routes!(read::query))
}
