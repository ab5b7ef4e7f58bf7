//! All routes of the gateway.

use std::sync::Arc;

use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use axum::{Extension, Router};
use bytes::Bytes;

use super::admission::Admission;
use super::preconditions::Preconditions;
use super::{console, grpc, multiplex, openapi};
use nodenomad_gateway::Host;

/// Returns the routes, and the headers that they declare.
pub fn router(host: &Host, admission: Arc<Admission>) -> (Router, Preconditions) {
    let (rest, generated) = openapi::endpoints().split_for_parts();
    let description = openapi::complete(&generated);
    let preconditions = Preconditions::new(&description);
    let description = Bytes::from(description.to_string());
    let serve_description =
        move || std::future::ready(([(CONTENT_TYPE, "application/json")], description.clone()));
    let router = rest
        .route("/openapi.json", get(serve_description))
        .merge(console::router())
        .route_layer(Extension(host.clone()))
        .merge(grpc::router(host))
        .merge(multiplex::router(admission))
        .merge(nodenomad_operator::grpc())
        // Otherwise axum would convert each handler to a service again for every request.
        .with_state(());
    (router, preconditions)
}
