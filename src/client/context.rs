//! Connection contexts. Like a kubeconfig file, a context holds a cluster's identity, the addresses of its
//! members, and the user's credentials. `nomad serve --bootstrap` writes a context to `admin.toml`, and
//! `nomad context ls` shows where a user's contexts are stored.
//!
//! A damaged context is rejected as a whole. Error messages never quote the text, because it contains a
//! private key. This module does not verify certificates.
//!
//! The certificate in a context expires, and members join and leave. Neither requires action: a client renews
//! its certificate automatically, even after it has expired, and [`Client::renewed_context`] returns the
//! updated text to store.

use std::io;
use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nodenomad_model::requests::text;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::{Identity, IdentityError, Peer, Validity, pem};
use nodenomad_net::rng::Rng;
use nodenomad_net::transport::quic::{BindError, QuicTransport, Security};
use nodenomad_net::transport::{Address, Transport};
use serde::{Deserialize, Serialize};

use super::error::Error;
use super::kv::Client;
use super::private_file;
use super::request::cert_renewal::RenewingTransport;
use super::request::cluster::Options;

/// Maximum number of endpoints in a context.
pub const ENDPOINTS_MAX: usize = 64;
/// The name that a client without a certificate uses.
const ANONYMOUS_NAME: &str = "nomad";

/// The addresses and credentials that one user needs to connect to a cluster. Does not implement `Debug`,
/// because it contains a private key.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct Context {
    /// The name by which the user selects this context.
    pub name: String,
    /// The cluster's ID. If empty, the ID is taken from the certificate.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cluster_id: String,
    /// Addresses of members, each as `HOST:PORT`.
    pub endpoints: Vec<String>,
    /// The cluster's directory, if `nomad up` created the context.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<PathBuf>,
    /// Whether the cluster was started with `--insecure`. The context then has no credentials.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub insecure: bool,
    /// Timeout of commands, such as `10s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<String>,
    /// The certificate of the cluster's certificate authority, in PEM format.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// The user's certificate, in PEM format.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cert: Option<String>,
    /// The user's private key, in PEM format.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
}

/// Why a context cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ContextError {
    /// The text cannot be parsed, or a field is missing or invalid.
    #[error("invalid context: {0}")]
    Malformed(String),
    /// The certificates or the private key cannot be parsed.
    #[error("the context's certificate or private key is invalid")]
    Identity(#[source] IdentityError),
    /// The context has no cluster ID, and the ID cannot be read from its certificate.
    #[error("the context does not identify its cluster")]
    Nameless(#[source] IdentityError),
    /// The local QUIC endpoint cannot be created.
    #[error("cannot open a local socket")]
    Bind(#[source] BindError),
    /// The client cannot connect to the cluster. Only functions that connect return this error.
    #[error(transparent)]
    Connect(#[from] Error),
}

/// Why a context file cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file cannot be read.
    #[error("cannot read the context {}", .path.display())]
    Read {
        /// The path of the context file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file's content is not a valid context.
    #[error("{} is not a valid context", .path.display())]
    Invalid {
        /// The path of the context file.
        path: PathBuf,
        /// What is wrong with the content.
        source: ContextError,
    },
    /// The file cannot be written.
    #[error("cannot write the context {}", .path.display())]
    Write {
        /// The path of the context file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
}

impl Client {
    /// Connects to the cluster that the text of a context describes. [`Client::open_file`] also follows a file.
    ///
    /// ```no_run
    /// # mod nodenomad { pub use {nodenomad_client as client, nodenomad_model as model}; }
    /// # async fn open() -> Result<(), Box<dyn std::error::Error>> {
    /// let context = std::fs::read_to_string("/var/lib/nomad/admin.toml")?;
    /// let client = nodenomad::client::Client::open(&context).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the text is not a valid context, or if none of its endpoints responds.
    pub async fn open(context: &str) -> Result<Client, ContextError> {
        Context::parse(context)?.connect(None).await
    }

    /// Returns an updated version of the context that the client was opened with, or `None` if nothing has
    /// changed. The updated context has a newer certificate or other endpoints. This call renews the
    /// certificate if renewal is due.
    ///
    /// A running client does not need this call, even if it runs for years, and the old text can still open
    /// new clients. However, connecting with an expired certificate takes longer, and the old text stops
    /// working once all the members that it lists are gone. Store the updated context periodically, and
    /// replace the file atomically, because it holds your only private key.
    ///
    /// ```no_run
    /// # mod nodenomad { pub use {nodenomad_client as client, nodenomad_model as model}; }
    /// # async fn keep(client: nodenomad::client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let file = "/var/lib/app/cluster.toml";
    /// if let Some(context) = client.renewed_context(&std::fs::read_to_string(file)?).await? {
    ///     std::fs::write("/var/lib/app/cluster.new", context)?;
    ///     std::fs::rename("/var/lib/app/cluster.new", file)?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the text is not a valid context. A failure to renew the certificate is not an error.
    pub async fn renewed_context(&self, context: &str) -> Result<Option<String>, ContextError> {
        let newer = Context::parse(context)?.renewed_by(self).await;
        let text = newer.map(|newer| toml::to_string_pretty(&newer)).transpose();
        text.map_err(|error| ContextError::Malformed(error.to_string()))
    }

    /// Returns the validity period of the client's certificate, or `None` if the client has no certificate or
    /// was not opened with a context.
    pub fn certificate(&self) -> Option<Validity> {
        self.0.renewing_transport.get().map(RenewingTransport::validity)
    }

    /// Returns the advertised address of the member through which the client discovered the cluster.
    #[doc(hidden)]
    pub fn nearest_address(&self) -> Option<String> {
        let nearest = self.0.nearest_member()?;
        self.members().into_iter().find(|(node, _)| *node == nearest).map(|(_, address)| address.0)
    }

    /// Returns the TCP address through which the client opened its last connection, or `None` if it used UDP.
    #[doc(hidden)]
    pub fn tunnel_entry(&self) -> Option<std::net::SocketAddr> {
        self.0.pool.transport.tunnel_entry()
    }
}

impl Context {
    /// Reads a context file.
    pub fn read(path: &Path) -> Result<Context, FileError> {
        let text =
            private_file::read(path).map_err(|source| FileError::Read { path: path.into(), source })?;
        Context::parse(&text).map_err(|source| FileError::Invalid { path: path.into(), source })
    }

    /// Replaces the file atomically. Only its owner can read it.
    pub fn write(&self, path: &Path) -> Result<(), FileError> {
        self.store(path).map_err(|source| FileError::Write { path: path.into(), source })
    }

    /// Like [`Context::write`], for callers that describe the failure themselves.
    #[doc(hidden)]
    pub fn store(&self, path: &Path) -> io::Result<()> {
        let text = toml::to_string_pretty(self).map_err(io::Error::other)?;
        private_file::write(path, text.as_bytes())
    }

    /// Parses the text of a context.
    ///
    /// # Errors
    ///
    /// Fails if the text is malformed or lacks a field that is required to connect.
    pub fn parse(text: &str) -> Result<Context, ContextError> {
        let text =
            text::to_string(text.as_bytes()).map_err(|error| ContextError::Malformed(error.to_string()))?;
        let context =
            from_toml(&text).map_err(|error| ContextError::Malformed(syntax_error(&text, &error)))?;
        // Also without TLS, where the context would work until its next update dropped the gateways.
        if context.key.is_none() && has_gateways(&text) {
            return Err(ContextError::Malformed(
                "it was exported for the Go, Python and TypeScript SDKs; use the context that it was exported \
                 from, or create one with `nomad login`"
                    .to_owned(),
            ));
        }
        if let Some(reason) = context.lookalike_in_value(&text) {
            return Err(ContextError::Malformed(reason));
        }
        context.check().map_err(ContextError::Malformed)?;
        Ok(context)
    }

    /// Locates a lookalike character in an endpoint or PEM block of `text`, from which the context was parsed.
    fn lookalike_in_value(&self, text: &str) -> Option<String> {
        let values = [&self.ca, &self.cert, &self.key].into_iter().flatten().chain(&self.endpoints);
        // The PEM reader ignores white space and the text around a block.
        let is_usable =
            self.identity().is_ok() && self.endpoints.iter().all(|endpoint| is_endpoint(endpoint));
        let damaged =
            values.flat_map(|value| value.lines()).find(|line| text::find_lookalike(line).is_some());
        let damaged = damaged.filter(|_| !is_usable)?;
        let (index, line) = text.lines().enumerate().find(|(_, line)| line.contains(damaged))?;
        Some(format!("line {}, {}", index + 1, text::find_lookalike(line)?))
    }

    /// Connects to the context's cluster. If set, `timeout` overrides the context's timeout for each
    /// operation.
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as [`Context::options`], and if none of the endpoints responds.
    pub async fn connect(&self, timeout: Option<Duration>) -> Result<Client, ContextError> {
        let (options, renewing) = self.options_and_transport()?;
        let timeout = timeout.unwrap_or(options.timeout);
        let client = Client::connect(Options { timeout, ..options }).await?;
        if let Some(renewing) = renewing {
            let _ = client.0.renewing_transport.set(renewing);
        }
        Ok(client)
    }

    /// Returns this context with the current certificate and members of `client`, which was opened with it.
    /// Returns `None` if nothing has changed.
    pub async fn renewed_by(&self, client: &Client) -> Option<Context> {
        let (members, mut newer) = (client.members(), self.clone());
        if let Some(renewing) = client.0.renewing_transport.get() {
            let nearest_id = client.0.nearest_member();
            let nearest = members.iter().find(|(node, _)| Some(*node) == nearest_id).or(members.first());
            if let Some((_, member)) = nearest {
                renewing.renew_if_due(member).await;
            }
            let identity = renewing.identity();
            if self.identity().ok().flatten().as_ref() != Some(&identity) {
                newer = newer.with_identity(&identity);
            }
        }
        let members: Vec<String> = members.into_iter().map(|(_, address)| address.0).collect();
        // The members' addresses must not replace a forwarded port, which may be the only way to the cluster.
        if client.tunnel_entry().is_none_or(|entry| members.contains(&entry.to_string())) {
            newer.endpoints = refresh_endpoints(&self.endpoints, &members);
        }
        (newer != *self).then_some(newer)
    }

    /// Returns this context with the certificates and private key of `identity`.
    pub fn with_identity(self, identity: &Identity) -> Context {
        Context {
            ca: Some(pem::encode("CERTIFICATE", &identity.ca_der)),
            cert: Some(pem::encode("CERTIFICATE", &identity.cert_der)),
            key: Some(pem::encode("PRIVATE KEY", &identity.key_der)),
            ..self
        }
    }

    /// Returns the options for connecting to the context's cluster.
    ///
    /// # Errors
    ///
    /// Fails if the credentials are invalid or a socket cannot be opened.
    pub fn options(&self) -> Result<Options, ContextError> {
        self.options_and_transport().map(|(options, _)| options)
    }

    /// Like [`Context::options`], but also returns the transport that renews the certificate.
    pub(super) fn options_and_transport(&self) -> Result<(Options, Option<RenewingTransport>), ContextError> {
        let endpoints: Vec<Address> = self.endpoints.iter().cloned().map(Address).collect();
        let renewing = match self.identity()? {
            Some(identity) => {
                let cluster_id = self.cluster_id_of(&identity)?;
                Some(
                    RenewingTransport::bind(identity, cluster_id, endpoints.clone(), Exec::Threads)
                        .map_err(ContextError::Bind)?,
                )
            }
            None => None,
        };
        let transport: Arc<dyn Transport> = match &renewing {
            Some(renewing) => Arc::new(renewing.clone()),
            None => {
                let security = Security::Insecure { claim: Peer::Client(ANONYMOUS_NAME.to_owned()) };
                let bound = QuicTransport::bind(None, security, Exec::Threads);
                Arc::new(bound.map_err(ContextError::Bind)?.with_tcp_fallback(endpoints.clone()))
            }
        };
        let defaults = Options::new(transport, endpoints, Exec::Threads, Rng::system());
        let timeout = match &self.timeout {
            Some(text) => humantime::parse_duration(text).map_err(|_| {
                ContextError::Malformed(format!("`timeout` is not a valid duration: {text:?}"))
            })?,
            None => defaults.timeout,
        };
        Ok((Options { name: ANONYMOUS_NAME.to_owned(), timeout, ..defaults }, renewing))
    }

    /// Validates the context. The error is a message for the user.
    #[doc(hidden)]
    pub fn check(&self) -> Result<(), String> {
        if self.endpoints.is_empty() || self.endpoints.len() > ENDPOINTS_MAX {
            return Err(format!(
                "it has {} endpoints, but must have 1 to {ENDPOINTS_MAX}",
                self.endpoints.len()
            ));
        }
        if let Some(invalid) = self.endpoints.iter().find(|endpoint| !is_endpoint(endpoint)) {
            return Err(invalid_endpoint_message(invalid));
        }
        let parts = [&self.ca, &self.cert, &self.key].iter().filter(|part| part.is_some()).count();
        match (parts, self.insecure) {
            (3, false) | (0, true) => Ok(()),
            (_, true) => Err("`insecure` cannot be combined with `ca`, `cert` or `key`".to_owned()),
            (_, false) => Err("`ca`, `cert` and `key` are required".to_owned()),
        }
    }

    /// Returns the user's credentials, or `None` if the cluster is insecure.
    #[doc(hidden)]
    pub fn identity(&self) -> Result<Option<Identity>, ContextError> {
        let (Some(ca), Some(cert), Some(key)) = (&self.ca, &self.cert, &self.key) else { return Ok(None) };
        // `Identity` expects the user's certificate before the certificate authority's.
        let read = Identity::from_pem(&[cert.as_str(), ca, key].join("\n"));
        read.map(Some).map_err(ContextError::Identity)
    }

    /// The name under which the cluster records this context's requests.
    #[doc(hidden)]
    pub fn user_name(&self) -> Option<String> {
        let Some(identity) = self.identity().ok()? else { return Some(ANONYMOUS_NAME.to_owned()) };
        match identity.peer().ok()?.1 {
            Peer::Client(name) => Some(name),
            Peer::Node(_) | Peer::Stranger => None,
        }
    }

    /// The cluster ID from the context, or from the certificate if the context has none.
    fn cluster_id_of(&self, identity: &Identity) -> Result<String, ContextError> {
        if !self.cluster_id.is_empty() {
            return Ok(self.cluster_id.clone());
        }
        identity.peer().map(|(cluster_id, _)| cluster_id).map_err(ContextError::Nameless)
    }
}

/// Unknown fields are ignored, so `Timeout` or `cluster_id` would be lost silently without folding their names.
fn from_toml(text: &str) -> Result<Context, toml::de::Error> {
    let fold = |name: &str| name.to_ascii_lowercase().replace('_', "-");
    let table: toml::Table = toml::from_str(text)?;
    if table.keys().all(|name| fold(name) == *name) {
        // Only errors from the text have a position.
        return toml::from_str(text);
    }
    table.into_iter().map(|(name, value)| (fold(&name), value)).collect::<toml::Table>().try_into()
}

fn has_gateways(text: &str) -> bool {
    toml::from_str::<toml::Table>(text).is_ok_and(|table| table.contains_key("gateways"))
}

/// The error's `Display` would quote the line, which may be part of a private key.
fn syntax_error(text: &str, error: &toml::de::Error) -> String {
    let Some(span) = error.span() else { return error.message().to_owned() };
    let number = text::lines(&text.as_bytes()[..span.start.min(text.len())]).count();
    match text.lines().nth(number - 1).and_then(text::find_lookalike) {
        Some(lookalike) => format!("line {number}, {lookalike}: {}", error.message()),
        None => format!("line {number}: {}", error.message()),
    }
}

/// Returns the updated endpoints of a context, given its current endpoints (`own`) and the members' current
/// addresses. If none of the context's endpoints is a member's address, the user reaches the members under
/// other names, so those endpoints are kept at the front of the list.
pub fn refresh_endpoints(own: &[String], members: &[String]) -> Vec<String> {
    if members.is_empty() {
        return own.to_vec();
    }
    let uses_other_names = !own.iter().any(|endpoint| members.contains(endpoint));
    let kept = own.iter().filter(|endpoint| uses_other_names && !members.contains(endpoint));
    kept.chain(members).take(ENDPOINTS_MAX).cloned().collect()
}

/// Whether `text` has the form `HOST:PORT`. The host name is not resolved.
pub fn is_endpoint(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    let plain = !bare.is_empty()
        && bare.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | ':' | '%'));
    plain
        && (bare.len() < host.len() || !bare.contains(':'))
        && port.parse::<u16>().is_ok_and(|port| port > 0)
}

/// Returns an error message that explains why `text` is not a valid endpoint.
pub fn invalid_endpoint_message(text: &str) -> String {
    let is_v6 =
        |host: &str| host.split('%').next().is_some_and(|address| address.parse::<Ipv6Addr>().is_ok());
    match text.rsplit_once(':') {
        Some((host, port)) if is_v6(host) => format!("an IPv6 address needs brackets: [{host}]:{port}"),
        _ if is_v6(text) => format!("an IPv6 address needs brackets and a port: [{text}]:7300"),
        _ => format!("`{text}` is not HOST:PORT"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_net::identity::Authority;

    #[test]
    fn identity_round_trips_through_a_context() {
        let now_ms = 1_767_225_600_000;
        let authority = Authority::create("c1", now_ms).unwrap();
        let admin = authority.issue_client("admin", now_ms).unwrap();
        let context = Context { endpoints: vec!["one.example:7300".to_owned()], ..Context::default() };
        let context = context.with_identity(&admin);
        let Ok(context) = Context::parse(&toml::to_string(&context).unwrap()) else {
            panic!("the context is valid")
        };
        assert!(context.identity().unwrap().unwrap() == admin);
        assert_eq!(context.cluster_id_of(&admin).unwrap(), "c1", "the ID comes from the certificate");
        let swapped = Context { cert: context.ca.clone(), ca: context.cert.clone(), ..context };
        assert!(swapped.identity().unwrap().is_some_and(|identity| identity != admin));
    }

    #[test]
    fn line_endings_and_field_name_case_are_ignored() {
        let clean = Context::parse("endpoints = [\"a:1\"]\ninsecure = true\ncluster-id = \"C\"\n").unwrap();
        let saved = "\u{feff}Endpoints = [\"a:1\"]\rINSECURE = true\r\ncluster_id = \"C\"";
        assert!(Context::parse(saved).unwrap() == clean);
    }

    #[test]
    fn a_lookalike_character_is_located() {
        for (text, expected) in [
            ("insecure = true\nname =\u{a0}\"a\"", "line 2, column 7 has a no-break space (U+00A0)"),
            ("name = \u{201c}a\u{201d}", "line 1, column 8 has a typographic quote (U+201C)"),
            ("\nendpoints = [\"a:1\u{200b}\"]", "line 2, column 18 has a zero-width character (U+200B)"),
            ("\n\nname = a", "line 3: "),
        ] {
            let Err(error) = Context::parse(text) else { panic!("{text} is not a valid context") };
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    #[test]
    fn invalid_context_is_rejected_without_quoting_it() {
        for text in ["key = \"SECRET", "endpoints = [\"a.example:1\"]\nkey = \"SECRET\"", "SECRET"] {
            let Err(error) = Context::parse(text) else { panic!("{text} is not a valid context") };
            assert!(!error.to_string().contains("SECRET"), "{error}");
        }
    }
}
