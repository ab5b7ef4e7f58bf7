//! All routes of the gateway.

use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use axum::{Extension, Router};
use bytes::Bytes;

use super::{console, grpc, openapi};
use nodenomad_gateway::Host;

pub fn router(host: &Host) -> Router {
    let (rest, generated) = openapi::endpoints().split_for_parts();
    let description = Bytes::from(openapi::complete(&generated).to_string());
    let serve_description =
        move || std::future::ready(([(CONTENT_TYPE, "application/json")], description.clone()));
    rest.route("/openapi.json", get(serve_description))
        .merge(console::router())
        .route_layer(Extension(host.clone()))
        .merge(grpc::router(host))
        .merge(nodenomad_operator::grpc())
        // Otherwise axum would convert each handler to a service again for every request.
        .with_state(())
}
