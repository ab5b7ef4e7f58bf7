//! Decides which requests the proxy forwards: a one-time token is exchanged for a session cookie.
//!
//! | threat | defense |
//! |---|---|
//! | another local user connects to the port | the cookie, which only the first holder of the token gets |
//! | a web page rebinds its name to 127.0.0.1 | `Host` must be a loopback name |
//! | a web page sends requests to the port | `Origin` and `Sec-Fetch-Site` must name the console itself |
//!
//! The last check covers all methods, because a page on another local port is the same site, and its requests
//! carry the cookie despite `SameSite=Strict`. Cookies ignore ports, so a local server that the same browser visits
//! at 127.0.0.1 receives the cookie. The cookie is useless once the command has ended.

use std::sync::atomic::{AtomicBool, Ordering};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use hyper::header::{COOKIE, HOST, HeaderValue, ORIGIN};
use hyper::{Method, Request};

use crate::output::exit::Exit;
use crate::output::failure::Failure;
use nodenomad_net::identity::Secrets;

/// The secrets of one run of the proxy.
pub struct Admission {
    /// Hashes are compared in constant time.
    token: blake3::Hash,
    is_token_used: AtomicBool,
    /// `NAME=VALUE`. The name contains the port, so that several proxies can serve one browser.
    cookie: String,
}

/// What to do with an admitted request.
#[derive(Debug, PartialEq, Eq)]
pub enum Admitted {
    Forward,
    /// Send the browser to the start page with this `Set-Cookie` header.
    SignIn(HeaderValue),
}

impl Admission {
    /// Also returns the one-time token.
    pub fn new(port: u16, secrets: &Secrets) -> (Admission, String) {
        let secret = || BASE64_URL_SAFE_NO_PAD.encode(secrets.generate::<24>());
        let (token, cookie) = (secret(), format!("nomad-console-{port}={}", secret()));
        let admission = Admission {
            token: blake3::hash(token.as_bytes()),
            is_token_used: AtomicBool::new(false),
            cookie,
        };
        (admission, token)
    }

    pub fn admit<B>(&self, request: &Request<B>) -> Result<Admitted, Failure> {
        let host = request.headers().get(HOST).and_then(|host| host.to_str().ok());
        let Some(host) = host.filter(|host| is_loopback_host(host)) else {
            return Err(refusal("the console answers only at 127.0.0.1 and localhost"));
        };
        // The token is proof enough, so the link also works from another page, such as a web terminal.
        if let Some(token) = token_of(request) {
            let is_first_use = blake3::hash(token.as_bytes()) == self.token
                && !self.is_token_used.swap(true, Ordering::Relaxed);
            if !is_first_use && !self.has_cookie(request) {
                return Err(refusal("the link is wrong, or another browser has already used it"));
            }
            let cookie = HeaderValue::try_from(format!("{}; Path=/; HttpOnly; SameSite=Strict", self.cookie));
            return Ok(Admitted::SignIn(cookie.expect("the cookie is printable ASCII")));
        }
        let origin = request.headers().get(ORIGIN);
        if is_from_another_site(request) || origin.is_some_and(|origin| *origin != format!("http://{host}")) {
            return Err(refusal("the request comes from another web page"));
        }
        match self.has_cookie(request) {
            true => Ok(Admitted::Forward),
            false => Err(refusal("this browser has not opened the link that nomad console printed")),
        }
    }

    fn has_cookie<B>(&self, request: &Request<B>) -> bool {
        let expected = blake3::hash(self.cookie.as_bytes());
        let headers = request.headers().get_all(COOKIE).iter();
        let mut cookies = headers.flat_map(|header| header.as_bytes().split(|byte| *byte == b';'));
        cookies.any(|cookie| blake3::hash(cookie.trim_ascii()) == expected)
    }
}

/// Whether the browser reports that a page other than the console has caused the request.
pub fn is_from_another_site<B>(request: &Request<B>) -> bool {
    request.headers().get("sec-fetch-site").is_some_and(|site| site != "same-origin" && site != "none")
}

/// Accepts any port, because a tunnel can change it.
fn is_loopback_host(host: &str) -> bool {
    let name =
        host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(name, _)| name);
    ["127.0.0.1", "localhost", "[::1]"].iter().any(|known| name.eq_ignore_ascii_case(known))
}

fn token_of<B>(request: &Request<B>) -> Option<&str> {
    let is_start_page = request.method() == Method::GET && request.uri().path() == "/";
    request.uri().query()?.strip_prefix("token=").filter(|_| is_start_page)
}

fn refusal(cause: &str) -> Failure {
    Failure::new(Exit::Forbidden, "nomad console refused the request")
        .because(cause)
        .hint("run nomad console, and open the link that it prints")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(target: &str, headers: &[(&str, &str)]) -> Request<()> {
        let mut request = Request::get(target).header(HOST, "127.0.0.1:8000").body(()).unwrap();
        for (name, value) in headers {
            let name: hyper::header::HeaderName = name.parse().unwrap();
            request.headers_mut().insert(name, value.parse().unwrap());
        }
        request
    }

    #[test]
    fn token_admits_one_browser() {
        let (admission, token) = Admission::new(8000, &Secrets::System);
        let link = format!("/?token={token}");
        assert!(admission.admit(&request("/?token=", &[])).is_err());
        assert!(admission.admit(&request(&link, &[("host", "example.test")])).is_err());
        let Ok(Admitted::SignIn(header)) = admission.admit(&request(&link, &[])) else {
            panic!("refused requests must not use up the token")
        };
        assert_eq!(header, format!("{}; Path=/; HttpOnly; SameSite=Strict", admission.cookie));
        assert!(admission.admit(&request(&link, &[])).is_err());
        let again = admission.admit(&request(&link, &[("cookie", &admission.cookie)]));
        assert_eq!(again, Ok(Admitted::SignIn(header)));
    }

    #[test]
    fn cookie_is_accepted_only_from_the_console() {
        let (admission, _) = Admission::new(8000, &Secrets::System);
        let cookies = format!("other=1; {}", admission.cookie);
        for (name, value, is_admitted) in [
            ("origin", "http://127.0.0.1:8000", true),
            ("origin", "http://127.0.0.1:8001", false),
            ("origin", "null", false),
            ("sec-fetch-site", "same-origin", true),
            ("sec-fetch-site", "none", true),
            ("sec-fetch-site", "same-site", false),
            ("sec-fetch-site", "cross-site", false),
            ("host", "LOCALHOST:9000", true),
            ("host", "[::1]", true),
            ("host", "localhost.example.test:8000", false),
            ("host", "localhost:8000@example.test", false),
            ("cookie", "nomad-console-8000=", false),
        ] {
            let result = admission.admit(&request("/v1/whoami", &[("cookie", &cookies), (name, value)]));
            assert_eq!(result.ok(), is_admitted.then_some(Admitted::Forward), "{name}: {value}");
        }
    }
}
