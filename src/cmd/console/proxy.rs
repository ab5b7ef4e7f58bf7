//! The proxy's HTTP server: admits a request, removes the headers that concern only the browser's connection, and
//! streams the node's response.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::header::{
    CACHE_CONTROL, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HeaderName, HeaderValue, LOCATION,
    REFERRER_POLICY, REFRESH, SET_COOKIE,
};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{HeaderMap, Method, Request, Response, StatusCode, Uri};
use hyper_util::rt::{TokioIo, TokioTimer};

use super::admission::{Admission, Admitted, is_from_another_site};
use super::problem;
use super::upstream::Upstream;
use crate::output::failure::Failure;
use nodenomad_net::exec::Exec;
use nodenomad_net::listener::{AcceptOutcome, Listener};

/// The maximum number of connections to the proxy. Further connections are closed.
pub const CONNECTIONS_MAX: usize = 128;
/// How long a connection may stay idle or take to send its headers.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Headers that describe one connection (RFC 9110, section 7.6.1).
const HOP_BY_HOP: &[&str] =
    &["connection", "keep-alive", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade"];
/// Headers that describe the browser's relation to the proxy. The node identifies the user by the certificate alone.
const BROWSER_HEADERS: &[&str] = &["authorization", "cookie", "forwarded", "host", "origin", "referer"];
const BROWSER_HEADER_PREFIXES: &[&str] = &["sec-fetch-", "x-forwarded-"];

type ResponseBody = Either<Incoming, Full<Bytes>>;

/// Serves connections. Never returns.
pub async fn serve(listener: Listener, admission: Arc<Admission>, upstream: Arc<Upstream>) {
    loop {
        let AcceptOutcome::Admitted(stream, permit) = listener.accept().await else { continue };
        let _ = stream.set_nodelay(true);
        let (admission, upstream) = (Arc::clone(&admission), Arc::clone(&upstream));
        let service =
            service_fn(move |request: Request<Incoming>| {
                let (admission, upstream) = (Arc::clone(&admission), Arc::clone(&upstream));
                async move {
                    let is_for_reader = problem::is_for_reader(request.headers());
                    let response = respond(&admission, &upstream, request).await;
                    Ok::<_, Infallible>(response.unwrap_or_else(|failure| {
                        problem::response(&failure, is_for_reader).map(Either::Right)
                    }))
                }
            });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            .serve_connection(TokioIo::new(stream), service);
        Exec::Threads.spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "a browser's connection has failed");
            }
            drop(permit);
        });
    }
}

async fn respond(
    admission: &Admission,
    upstream: &Upstream,
    request: Request<Incoming>,
) -> Result<Response<ResponseBody>, Failure> {
    if let Admitted::SignIn(cookie) = admission.admit(&request)? {
        return Ok(sign_in(cookie, is_from_another_site(&request)).map(Either::Right));
    }
    let (mut head, body) = request.into_parts();
    // An absolute target would override the `Host` header at the node.
    head.uri = head.uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
    remove_browser_headers(&mut head.headers);
    let body = (head.method != Method::GET && head.method != Method::HEAD).then_some(body);
    if body.is_none() {
        head.headers.remove(CONTENT_LENGTH);
    }
    let mut response = upstream.send(head, body).await?;
    remove_hop_by_hop_headers(response.headers_mut());
    response.headers_mut().remove(SET_COOKIE);
    Ok(response.map(Either::Left))
}

/// Sets the cookie, and takes the token out of the address bar.
fn sign_in(cookie: HeaderValue, is_from_another_site: bool) -> Response<Full<Bytes>> {
    // A redirect would still count as coming from the other site, and the browser would withhold the cookie.
    let (status, next) = match is_from_another_site {
        true => (StatusCode::OK, (REFRESH, "0; url=/")),
        false => (StatusCode::SEE_OTHER, (LOCATION, "/")),
    };
    let mut response = Response::new(Full::default());
    *response.status_mut() = status;
    response.headers_mut().insert(SET_COOKIE, cookie);
    for (name, value) in
        [next, (CONTENT_TYPE, "text/html"), (CACHE_CONTROL, "no-store"), (REFERRER_POLICY, "no-referrer")]
    {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

fn remove_browser_headers(headers: &mut HeaderMap) {
    remove_hop_by_hop_headers(headers);
    remove_headers(headers, |name| {
        BROWSER_HEADERS.contains(&name)
            || BROWSER_HEADER_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
    });
}

fn remove_hop_by_hop_headers(headers: &mut HeaderMap) {
    let listed = headers.get_all(CONNECTION).iter().filter_map(|list| list.to_str().ok());
    let listed: Vec<String> =
        listed.flat_map(|list| list.split(',')).map(|name| name.trim().to_ascii_lowercase()).collect();
    remove_headers(headers, |name| HOP_BY_HOP.contains(&name) || listed.iter().any(|listed| listed == name));
}

fn remove_headers(headers: &mut HeaderMap, is_removed: impl Fn(&str) -> bool) {
    let names: Vec<HeaderName> = headers.keys().filter(|name| is_removed(name.as_str())).cloned().collect();
    for name in names {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_end_to_end_headers_reach_the_node() {
        let mut headers = HeaderMap::new();
        let removed = "authorization cookie host origin referer sec-fetch-site upgrade x-forwarded-for x-hop";
        for name in removed.split(' ').chain(["if-match", "idempotency-key"]) {
            headers.insert(name, HeaderValue::from_static("1"));
        }
        headers.insert(CONNECTION, HeaderValue::from_static("keep-alive, X-Hop"));
        remove_browser_headers(&mut headers);
        let mut kept: Vec<&str> = headers.keys().map(HeaderName::as_str).collect();
        kept.sort_unstable();
        assert_eq!(kept, ["idempotency-key", "if-match"]);
    }
}
