//! Checks where a request comes from, against DNS rebinding and cross-site request forgery (CSRF).
//!
//! A browser adds a guest's loopback address, a cookie or a certificate to requests that any web page makes. Two
//! checks keep such pages out. The `Host` must be a name that the operator controls, because a page can point its own
//! name at this node. A request that can change something must come from this origin, or not from a browser.

use std::net::{IpAddr, SocketAddr};

use axum::http::HeaderName;
use axum::http::header::{FORWARDED, HOST, ORIGIN};
use axum::http::request::Parts;
use axum::http::uri::Authority;

use super::options::HttpOptions;
use nodenomad_api::{Code, Problem};

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// The two ends of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Transport {
    pub remote: SocketAddr,
    pub local: SocketAddr,
    pub is_tls: bool,
}

/// Where a request comes from, after the headers of a trusted proxy have been applied.
#[derive(Clone, Debug)]
pub struct Origin {
    pub client: SocketAddr,
    /// The host and port that the client addressed.
    pub authority: Option<Authority>,
    /// Whether the client uses TLS.
    pub is_https: bool,
    /// Whether the client itself connected to a loopback address.
    pub is_local: bool,
    is_plaintext_allowed: bool,
}

impl Origin {
    pub fn of(request: &Parts, transport: Transport, options: &HttpOptions) -> Origin {
        let is_trusted = options.proxies.contains(&transport.remote.ip().to_canonical());
        // Only the last entry is the proxy's own. The client can have sent the others.
        let forwarded = |name: &str| {
            let value = is_trusted.then(|| request.headers.get_all(name))?.into_iter().next_back()?;
            Some(value.to_str().ok()?.rsplit(',').next()?.trim())
        };
        let host = forwarded("x-forwarded-host").or_else(|| request.headers.get(HOST)?.to_str().ok());
        let is_forwarded =
            request.headers.contains_key(FORWARDED_FOR) || request.headers.contains_key(FORWARDED);
        let is_loopback = transport.local.ip().to_canonical().is_loopback();
        let client = forwarded("x-forwarded-for").and_then(|address| address.parse::<IpAddr>().ok());
        Origin {
            client: client.map_or(transport.remote, |address| SocketAddr::new(address, 0)),
            authority: host.map_or_else(|| request.uri.authority().cloned(), |host| host.parse().ok()),
            is_https: forwarded("x-forwarded-proto").map_or(transport.is_tls, |scheme| scheme == "https"),
            is_local: is_loopback && !is_forwarded,
            is_plaintext_allowed: transport.is_tls || is_loopback || is_trusted,
        }
    }

    /// Refuses plaintext that has crossed a network.
    pub fn check_encryption(&self) -> Result<(), Problem> {
        match self.is_plaintext_allowed {
            true => Ok(()),
            false => Err(Problem::new(Code::Forbidden, "connections from other machines must use TLS")
                .hint("use https://, with the certificates that nomad cert ca prints")),
        }
    }

    /// Refuses an unknown host name. An IP address cannot be rebound, so every address is allowed.
    pub fn check_host(&self, options: &HttpOptions) -> Result<(), Problem> {
        let host = self.authority.as_ref().map_or("", |authority| authority.host().trim_end_matches('.'));
        let mut names = ["localhost"].into_iter().chain(options.hosts.iter().map(String::as_str));
        match host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || names.any(|it| it.eq_ignore_ascii_case(host))
        {
            true => Ok(()),
            false => Err(Problem::new(Code::Forbidden, "the node does not serve this host name")
                .because(format!("the request is for `{host}`"))
                .hint("use the node's address, or start the node with --http-host NAME")),
        }
    }

    /// Refuses a request that a page of another origin has made, unless its method changes nothing.
    pub fn check_site(&self, request: &Parts) -> Result<(), Problem> {
        let is_own = match (request.headers.get(SEC_FETCH_SITE), request.headers.get(ORIGIN)) {
            _ if request.method.is_safe() => true,
            (Some(site), _) => site == "same-origin" || site == "none",
            // Browsers omit `Sec-Fetch-Site` on plain HTTP.
            (None, Some(origin)) => {
                let authority =
                    origin.to_str().ok().and_then(|origin| origin.split_once("://")?.1.parse().ok());
                authority.is_some() && authority == self.authority
            }
            (None, None) => true,
        };
        match is_own {
            true => Ok(()),
            false => Err(Problem::new(Code::Forbidden, "a web page of another site cannot change anything")
                .hint("send the request from a server or a script, with a token")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(method: &str, headers: &[(&str, &str)], local: &str, options: &HttpOptions) -> (Parts, Origin) {
        let builder = axum::http::Request::builder().method(method);
        let builder = headers.iter().fold(builder, |builder, (name, value)| builder.header(*name, *value));
        let request = builder.body(()).unwrap().into_parts().0;
        let transport =
            Transport { remote: "10.0.0.9:1".parse().unwrap(), local: local.parse().unwrap(), is_tls: false };
        let origin = Origin::of(&request, transport, options);
        (request, origin)
    }

    #[test]
    fn foreign_hosts_and_origins_are_refused() {
        let options = HttpOptions { hosts: vec!["db.example".into()], ..HttpOptions::default() };
        let passes = |method, headers: &[(&str, &str)]| {
            let (request, origin) = origin(method, headers, "127.0.0.1:7300", &options);
            origin.check_host(&options).and_then(|()| origin.check_site(&request)).is_ok()
        };
        for host in ["localhost:7300", "127.0.0.1", "[::1]:7300", "DB.example:443", "db.example."] {
            assert!(passes("PUT", &[("host", host)]), "{host}");
        }
        for host in
            ["evil.example", "localhost.evil.example", "127.0.0.1.evil.example", "localhost@evil.example", ""]
        {
            assert!(!passes("GET", &[("host", host)]), "{host}");
        }
        assert!(!passes("GET", &[("host", "evil.example"), ("x-forwarded-host", "localhost")]));
        let host = ("host", "localhost:7300");
        assert!(passes("PUT", &[host, ("origin", "http://localhost:7300")]));
        assert!(passes("PUT", &[host, ("sec-fetch-site", "same-origin")]));
        assert!(passes("GET", &[host, ("sec-fetch-site", "cross-site")]));
        for header in [("origin", "http://localhost:80"), ("origin", "null"), ("sec-fetch-site", "same-site")]
        {
            assert!(!passes("POST", &[host, header]), "{header:?}");
        }
    }

    #[test]
    fn plaintext_needs_loopback_or_a_proxy() {
        let headers = [("x-forwarded-for", "1.1.1.1, 2.2.2.2"), ("x-forwarded-proto", "https")];
        let direct = origin("GET", &headers, "10.0.0.1:7300", &HttpOptions::default()).1;
        assert!(direct.check_encryption().is_err() && !direct.is_https);
        assert_eq!(direct.client.ip().to_string(), "10.0.0.9");
        let options = HttpOptions { proxies: vec!["10.0.0.9".parse().unwrap()], ..HttpOptions::default() };
        let proxied = origin("GET", &headers, "10.0.0.1:7300", &options).1;
        assert!(proxied.check_encryption().is_ok() && proxied.is_https);
        assert_eq!(proxied.client.ip().to_string(), "2.2.2.2");
        let local = |headers| origin("GET", headers, "127.0.0.1:7300", &HttpOptions::default()).1;
        assert!(local(&[]).check_encryption().is_ok() && local(&[]).is_local && !local(&headers).is_local);
    }
}
