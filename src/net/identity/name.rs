//! The identity URIs in certificates: `nodenomad://CLUSTER/...`.
//!
//! `parse` accepts exactly the strings that `uri` produces. This module does not parse certificates.

use super::{IdentityError, Peer};
use nodenomad_model::id::NodeId;

/// The DNS name in every member certificate. The connecting side has TLS verify this name.
pub const SERVER_NAME: &str = "node.nodenomad";
/// The maximum length of a cluster ID or client name, in bytes.
pub const NAME_MAX_BYTES: usize = 64;

const SCHEME: &str = "nodenomad://";

/// The subject that an identity URI names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateSubject {
    /// The certificate authority.
    Authority,
    /// A member or a client; never `Peer::Stranger`.
    Peer(Peer),
}

/// Validates a cluster ID or client name.
pub fn check(name: &str) -> Result<(), IdentityError> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    if (1..=NAME_MAX_BYTES).contains(&name.len()) && name.bytes().all(allowed) {
        return Ok(());
    }
    // A rejected name is untrusted input, so escape and truncate it.
    let name = name.escape_debug().take(NAME_MAX_BYTES).collect();
    Err(IdentityError::Name { name })
}

/// Formats the identity URI of `subject`. The names must have passed [`check`].
pub fn uri(cluster_id: &str, subject: &CertificateSubject) -> String {
    match subject {
        CertificateSubject::Authority => format!("{SCHEME}{cluster_id}/authority"),
        CertificateSubject::Peer(Peer::Node(NodeId(id))) => format!("{SCHEME}{cluster_id}/node/{id}"),
        CertificateSubject::Peer(Peer::Client(name)) => format!("{SCHEME}{cluster_id}/client/{name}"),
        CertificateSubject::Peer(Peer::Stranger) => unreachable!("unauthenticated peers have no certificate"),
    }
}

/// Parses an identity URI into its cluster ID and subject. Returns `None` if it is not a valid NodeNomad URI.
pub fn parse(text: &str) -> Option<(String, CertificateSubject)> {
    let (cluster_id, path) = text.strip_prefix(SCHEME)?.split_once('/')?;
    let subject = match path.split_once('/') {
        None if path == "authority" => CertificateSubject::Authority,
        Some(("node", id)) => CertificateSubject::Peer(Peer::Node(NodeId(id.parse().ok()?))),
        Some(("client", name)) => CertificateSubject::Peer(Peer::Client(name.to_owned())),
        _ => return None,
    };
    if let CertificateSubject::Peer(Peer::Client(name)) = &subject {
        check(name).ok()?;
    }
    check(cluster_id).ok()?;
    // Accept only the canonical form: `node/+7` and `node/007` are invalid.
    (uri(cluster_id, &subject) == text).then(|| (cluster_id.to_owned(), subject))
}
