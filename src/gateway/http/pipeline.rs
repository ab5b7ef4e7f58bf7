//! The path of one request through the gateway. The crate documentation lists the steps.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CONNECTION, CONTENT_TYPE, ORIGIN};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Version};
use axum::response::{IntoResponse, Response};
use hyper::body::Body as _;
use tokio::sync::Semaphore;
use tower_service::Service;

use super::admission::Admission;
use super::authenticate::{Peer, authenticate};
use super::options::HttpOptions;
use super::origin::Origin;
use super::preconditions::Preconditions;
use super::sending::{Exchange, TrackedBody};
use super::{respond, routes};
use nodenomad_api::call::{Authentication, CallOptions, TIMEOUT_DEFAULT, TIMEOUT_MAX, Via};
use nodenomad_api::grpc::{CONTENT_TYPE_GRPC, GRPC_ACCEPT_ENCODING, LEADER_HINTS};
use nodenomad_api::upload_queue::NODE_WAITING_UPLOADS_MAX;
use nodenomad_api::{Call, Code, Problem};
use nodenomad_client::TraceParent;
use nodenomad_gateway::Host;
use nodenomad_gateway::memory::FREE_BYTES;
use nodenomad_model::reports::client_table::Protocol;
use nodenomad_net::event_stream::EventSource;

/// How the paths of locks and registrations begin. They can use the reserve of a rate limit, so that leases survive it.
const LEASE_PATHS: [&str; 3] = ["/v1/lock/", "/v1/registration/", "/nomad.v1.Coordination/"];
/// The maximum length of a request ID that the gateway adopts from a client.
pub const REQUEST_ID_MAX_BYTES: usize = 64;
const PROBES: [&str; 4] = ["/healthz", "/readyz", "/servingz", "/metrics"];
// A name that is given as a string would be validated for every lookup.
const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const TRACE_PARENT: HeaderName = HeaderName::from_static("traceparent");
const NOMAD_TIMEOUT: HeaderName = HeaderName::from_static("nomad-timeout-ms");
const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
/// How much earlier than a gRPC deadline an operation ends, so that its error still reaches the client.
const DEADLINE_MARGIN: Duration = Duration::from_millis(100);
/// When an event stream that was refused reconnects, unless the refusal has its own delay.
const RECONNECT_DELAY_MS: u64 = 1000;

/// The state that all connections share.
pub struct Gateway {
    pub host: Host,
    options: HttpOptions,
    router: Router,
    preconditions: Preconditions,
    probes: Router,
    admission: Arc<Admission>,
    pub waiting_uploads: Arc<Semaphore>,
}

impl Gateway {
    pub fn new(host: &Host, mut options: HttpOptions) -> Gateway {
        options.hosts.extend(host.address().rsplit_once(':').map(|(name, _)| name.to_owned()));
        let admission = Arc::new(Admission::new(host));
        let (router, preconditions) = routes::router(host, Arc::clone(&admission));
        Gateway {
            host: host.clone(),
            options,
            router,
            preconditions,
            probes: host.probes(),
            admission,
            waiting_uploads: Arc::new(Semaphore::new(NODE_WAITING_UPLOADS_MAX)),
        }
    }

    pub async fn handle(
        &self,
        peer: &Peer,
        mut exchange: Exchange,
        request: Request,
    ) -> Response<TrackedBody> {
        if PROBES.contains(&request.uri().path()) {
            let is_http1 = request.version() < Version::HTTP_2;
            let mut response = call(&self.probes, request).await;
            // A probe can be a shell script that reads until the connection ends.
            if is_http1 {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            return response.map(|body| exchange.track(body));
        }
        let (mut parts, body) = request.into_parts();
        let content_type = parts.headers.get(CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
        let is_grpc =
            content_type.starts_with(CONTENT_TYPE_GRPC.as_bytes()) && !parts.uri.path().starts_with("/v1/");
        let request_id = self.request_id(&parts.headers);
        let accepts_gzip = !is_grpc && respond::accepts_gzip(&parts.headers);
        let is_http1_upload = parts.version < Version::HTTP_2
            && body.size_hint().exact().is_none_or(|bytes| bytes > FREE_BYTES as u64);
        let event_source = EventSource::of(&parts.method, &parts.headers);
        let mut response = match self.admit(peer, &mut exchange, &mut parts, &request_id, is_grpc).await {
            Ok(()) => {
                let _counted =
                    exchange.call.as_ref().map(|call| call.caller().begin(protocol(is_grpc), 1, false));
                self.route(exchange.call.as_ref(), Request::from_parts(parts, body)).await
            }
            Err(problem) => problem.into_response(),
        };
        let problem = respond::take_problem(&mut response);
        self.host.http_counts().record_response(response.status().as_u16());
        if let Some(problem) = &problem {
            respond::log_problem(problem, &request_id);
        }
        // The rest of the body may be unread, in which case the connection cannot carry another request.
        if is_http1_upload && problem.is_some() {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        let mut response = match (problem, is_grpc) {
            (None, true) => response,
            (None, false) => respond::compress(response, accepts_gzip).await,
            (Some(problem), true) => {
                let seen = exchange.call.as_ref().map_or(0, |call| call.client().seen().0);
                respond::grpc_problem(&problem, &request_id, seen)
            }
            (Some(problem), false) => match event_source.filter(|_| self.is_temporary(&problem)) {
                Some(source) => source.retry_later(
                    problem.retry_after_ms.unwrap_or(RECONNECT_DELAY_MS),
                    &problem.to_json(&request_id).to_string(),
                ),
                None => respond::rest_problem(response, &problem, &request_id),
            },
        };
        if is_grpc {
            response.headers_mut().insert(GRPC_ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
        } else {
            respond::add_common_headers(response.headers_mut());
        }
        // A new ID in every successful gRPC response would defeat HTTP/2's header compression.
        if !is_grpc || response.headers().contains_key(tonic::Status::GRPC_STATUS) {
            response
                .headers_mut()
                .insert(REQUEST_ID, request_id.parse().expect("a request ID is printable ASCII"));
        }
        response.map(|body| exchange.track(body))
    }

    /// Checks the request's origin and limits, and stores the result of authentication for the endpoint.
    async fn admit(
        &self,
        peer: &Peer,
        exchange: &mut Exchange,
        request: &mut Parts,
        request_id: &str,
        is_grpc: bool,
    ) -> Result<(), Problem> {
        let (origin, path) = (Origin::of(request, peer.transport, &self.options), request.uri.path());
        // Like `/healthz`, this service reveals nothing, and Kubernetes calls it only in plaintext.
        if !path.starts_with("/grpc.health.v1.") {
            origin.check_encryption()?;
            origin.check_site(request)?;
        }
        let caller = match path == "/" || path.starts_with("/v1/") || path.starts_with("/nomad.v1.") {
            true => Some(authenticate(&self.host, &self.options, peer, &origin, &request.headers).await),
            false => None,
        };
        // A gRPC client can use any name for the node, unless it relies on having connected to a loopback address.
        let is_ambient = matches!(caller, Some(Ok((_, Via::Guest | Via::Insecure | Via::Cookie))));
        // A browser presents a client certificate on its own, and sends `Origin` with every POST.
        let is_browser = request.headers.contains_key(ORIGIN);
        if !is_grpc || is_ambient || is_browser || path == "/" {
            origin.check_host(&self.options)?;
        }
        if let Some(caller) = caller {
            let headers = &request.headers;
            let options = CallOptions {
                timeout: timeout(headers)?,
                request_id: request_id.to_owned(),
                trace: headers.get(TRACE_PARENT).and_then(|it| TraceParent::parse(it.to_str().ok()?)),
                wants_leader_hint: is_grpc && headers.get(LEADER_HINTS).is_some_and(|flag| flag == "1"),
            };
            let call = caller.map(|(caller, via)| Call::new(&self.host, caller, via, options));
            exchange.call = call.as_ref().ok().cloned();
            *peer.last_caller.lock() = exchange.call.as_ref().map(|call| call.caller().clone());
            request.extensions.insert(Authentication(call));
        }
        let is_urgent = LEASE_PATHS.iter().any(|start| request.uri.path().starts_with(start));
        let caller = exchange.call.as_ref().map(Call::caller);
        exchange.permit = Some(self.admission.admit(caller, protocol(is_grpc), is_urgent)?);
        if !is_grpc {
            self.preconditions.check(&request.method, request.uri.path(), &request.headers)?;
            request.extensions.insert(origin);
        }
        Ok(())
    }

    /// Runs the request's endpoint.
    async fn route(&self, authenticated: Option<&Call>, request: Request) -> Response {
        let shortcut = routes::shortcut(request.method(), request.uri().path());
        match shortcut.zip(authenticated) {
            Some((endpoint, call)) => endpoint(call.clone(), request).await.into_response(),
            None => call(&self.router, request).await,
        }
    }

    /// A node that has just restarted may not know a valid cookie or a user's permissions yet.
    fn is_temporary(&self, problem: &Problem) -> bool {
        problem.is_retryable()
            || matches!(problem.code, Code::Unauthenticated | Code::Forbidden)
                && self.host.may_lack_credentials()
    }

    fn request_id(&self, headers: &HeaderMap) -> String {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:+/=".contains(&byte);
        let is_valid =
            |id: &&str| (1..=REQUEST_ID_MAX_BYTES).contains(&id.len()) && id.bytes().all(is_allowed);
        let given = headers.get(REQUEST_ID).and_then(|id| id.to_str().ok()).filter(is_valid);
        given.map_or_else(|| format!("{:016x}", self.host.rng().number()), str::to_owned)
    }
}

fn protocol(is_grpc: bool) -> Protocol {
    if is_grpc { Protocol::Grpc } else { Protocol::Rest }
}

async fn call(router: &Router, request: Request<Body>) -> Response {
    let Ok(response) = router.clone().call(request).await;
    response
}

/// The time limit that a request asks for.
fn timeout(headers: &HeaderMap) -> Result<Duration, Problem> {
    if let Some(header) = headers.get(NOMAD_TIMEOUT) {
        let asked = header.to_str().ok().and_then(|ms| ms.parse().ok()).map(Duration::from_millis);
        return asked.filter(|asked| !asked.is_zero() && *asked <= TIMEOUT_MAX).ok_or_else(|| {
            Problem::invalid(format!(
                "Nomad-Timeout-Ms must be a number from 1 to {}",
                TIMEOUT_MAX.as_millis()
            ))
        });
    }
    let Some(header) = headers.get(GRPC_TIMEOUT) else { return Ok(TIMEOUT_DEFAULT) };
    let left = header
        .to_str()
        .ok()
        .and_then(parse_grpc_timeout)
        .ok_or_else(|| Problem::invalid("invalid grpc-timeout"))?;
    Ok((left - DEADLINE_MARGIN.min(left / 10)).min(TIMEOUT_MAX))
}

fn parse_grpc_timeout(text: &str) -> Option<Duration> {
    let (count, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    Some(unit * count.parse::<u32>().ok()?)
}
