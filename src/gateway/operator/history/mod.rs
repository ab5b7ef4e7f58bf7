//! Endpoints for the past: load over time, timelines of events, and changes of settings.
//!
//! Load and events come from the files of each node, so these endpoints query all members and need no quorum. A member
//! that does not respond is listed as missing, and does not fail the request.

mod members;
mod load;
mod events;
mod settings;

use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

pub(crate) fn routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(load::load_history))
        .routes(routes!(events::list_events))
        .routes(routes!(settings::config_history))
}
