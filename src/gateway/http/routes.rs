//! All routes of the gateway, and shortcuts past the router for the most frequent requests.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::Method;
use axum::http::header::CONTENT_TYPE;
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Router};
use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::admission::Admission;
use super::preconditions::Preconditions;
use super::{console, grpc, multiplex, openapi, rest};
use nodenomad_api::extract::{BODY_DEFAULT_MAX_BYTES, parse_query};
use nodenomad_api::grpc::serve_unary;
use nodenomad_api::{Call, Problem, Query};
use nodenomad_gateway::Host;
use nodenomad_net::future::boxed;

type Responding = BoxFuture<'static, Result<Response, Problem>>;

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

/// Returns the endpoint that the router would choose, for the most frequent requests. The router would box a service
/// for each of its layers, and copy the endpoint's large future several times.
///
/// These requests pass through no layer of the router. A check that every request needs belongs in `pipeline`.
pub fn shortcut(method: &Method, path: &str) -> Option<fn(Call, Request) -> Responding> {
    match (method.as_str(), path) {
        ("PUT", "/v1/kv") => Some(rest_put),
        ("POST", "/nomad.v1.Kv/Get") => Some(grpc_get),
        ("POST", "/nomad.v1.Kv/Put") => Some(grpc_put),
        _ => None,
    }
}

fn rest_put(call: Call, request: Request) -> Responding {
    let query = parse_query(request.uri().query().unwrap_or_default());
    match query {
        Ok(query) => boxed(|| rest::put_key(call, Query(query), request)),
        Err(problem) => Box::pin(std::future::ready(Err(problem))),
    }
}

fn grpc_get(call: Call, request: Request) -> Responding {
    boxed(|| serve_unary(call, request, BODY_DEFAULT_MAX_BYTES, grpc::get))
}

fn grpc_put(call: Call, request: Request) -> Responding {
    boxed(|| serve_unary(call, request, grpc::PUT_MAX_BYTES, grpc::put))
}
