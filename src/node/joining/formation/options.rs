//! The configuration of a node that runs with a list of founders.

use std::sync::Arc;

use crate::readiness::Readiness;
use nodenomad_net::transport::Transport;

use super::keyring::Keyring;
use super::registry::Registry;

/// What the operator has configured.
#[derive(Clone, Debug)]
pub struct FormationOptions {
    /// The names of the founders, as HOST:PORT, sorted and without duplicates. Empty with `--peers lan`.
    pub founders: Vec<String>,
    /// Takes the place of the list of founders, which is then empty.
    pub registry: Option<Arc<dyn Registry>>,
    pub keyring: Keyring,
    /// Allows a list of one or two names to found a cluster.
    pub single_node: bool,
    /// Authorizes a new cluster regardless of the deadline in the secret file.
    pub new_cluster: bool,
    /// The only cluster that the node belongs to or joins. It never founds one.
    pub cluster_id: Option<String>,
    /// The keys at which the initial shards are split, if this node creates the cluster.
    pub split_at: Vec<Vec<u8>>,
}

/// The options, and the dependencies that are either real or simulated.
#[derive(Clone)]
pub struct FormationDeps {
    pub options: FormationOptions,
    /// Opens join connections without verifying the peer's certificate.
    pub dialer: Arc<dyn Transport>,
    /// Receives the reason while formation keeps the node from being ready.
    pub readiness: Readiness,
}
