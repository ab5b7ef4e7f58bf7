//! Finds the nodes' HTTP gateways, and the identities that a connection to them needs.

use std::path::Path;

use crate::cluster::context_file::Context;
use crate::output::exit::Exit;
use crate::output::failure::{Failure, OrFail};
use nodenomad_client::ClusterMap;
use nodenomad_net::identity::{Peer, pem};

/// Returns the members' HTTP addresses, ordered by node ID. A new node has none until its first status report.
pub fn addresses(map: &ClusterMap) -> Vec<String> {
    map.members().map(|(_, member)| member.http.clone()).filter(|address| !address.is_empty()).collect()
}

pub fn no_address_failure() -> Failure {
    Failure::new(Exit::Unreachable, "no node has reported its HTTP address").hint("nomad status, then retry")
}

/// Returns the user whom the context's certificate names.
pub fn user_of(context: &Context) -> Option<String> {
    match context.identity().ok()??.peer().ok()? {
        (_, Peer::Client(user)) => Some(user),
        _ => None,
    }
}

/// Reads the certificates of a PEM file, in DER format, and ignores a private key in the same file.
pub fn read_authorities(file: &Path) -> Result<Vec<Vec<u8>>, Failure> {
    let text = std::fs::read_to_string(file).or_fail(|| format!("cannot read {}", file.display()))?;
    pem::certificates(&text).ok().filter(|all| !all.is_empty()).ok_or_else(|| {
        Failure::usage(format!("{} contains no valid PEM certificate", file.display()))
            .hint("pass the certificate of the CA that signed the nodes' --tls-cert")
    })
}
