//! Validates the options of automatic cluster formation, and opens the secret file.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use nodenomad_model::schedule::formation::decision::FOUNDERS_MAX;
use nodenomad_node::joining::formation::keyring::Keyring;
use nodenomad_node::joining::formation::options::FormationOptions;
use nodenomad_node::joining::formation::registry::Registry;
use nodenomad_node::meta::join::NAME_MAX_BYTES;

use crate::cluster::context_file::{invalid_endpoint_message, is_endpoint};
use crate::input::secret_file;
use crate::output::failure::Failure;
use crate::serve::peer_command::PeerCommand;

/// The value of `--peers` that stands for the members on the local network.
pub const LAN: &str = "lan";

/// The validated options of a node with `--peers`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerConfig {
    /// Sorted and without duplicates, so that the order of the list does not matter. Empty with `--peers lan` or a
    /// command.
    pub founders: Vec<String>,
    /// The shell command of `--peers exec:COMMAND`.
    pub command: Option<String>,
    pub secret_file: PathBuf,
    pub single_node: bool,
    pub cluster_id: Option<String>,
}

impl PeerConfig {
    pub fn new(
        peers: &[String],
        secret_file: Option<PathBuf>,
        single_node: bool,
        cluster_id: Option<String>,
    ) -> Result<PeerConfig, Failure> {
        let mut founders: Vec<String> = peers.iter().map(|name| name.trim().to_owned()).collect();
        founders.sort();
        founders.dedup();
        if founders.iter().any(|name| name == LAN) {
            return Err(Failure::usage("--peers cannot contain both `lan` and addresses")
                .hint("use --peers lan alone, or only addresses"));
        }
        if let Some(invalid) = founders.iter().find(|name| !is_endpoint(name) || name.len() > NAME_MAX_BYTES)
        {
            return Err(
                Failure::usage(invalid_endpoint_message(invalid)).hint("--peers a:7300,b:7300,c:7300")
            );
        }
        if founders.len() > FOUNDERS_MAX {
            return Err(Failure::usage(format!("--peers has more than {FOUNDERS_MAX} names"))
                .because("the list names only the founders; any other node joins through them")
                .hint("list three or five nodes, and use that list on all nodes"));
        }
        let secret_file = secret_file.ok_or_else(|| {
            Failure::usage("--peers requires --secret-file")
                .because("the nodes authenticate each other with a shared secret")
                .hint("create the file once with nomad token secret > FILE, and copy it to every node")
        })?;
        Ok(PeerConfig { founders, command: None, secret_file, single_node, cluster_id })
    }

    /// Whether all founders are on this machine.
    pub fn is_local(&self) -> bool {
        self.command.is_none() && self.founders.iter().all(|name| is_loopback_name(name))
    }

    /// Reads the secret file, and returns the node's options.
    pub fn open(&self, new_cluster: bool, split_at: &[Vec<u8>]) -> Result<FormationOptions, Failure> {
        let path = self.secret_file.clone();
        let first = secret_file::read(&path)?;
        // A pipe can be read only once.
        let piped = (!path.is_file()).then(|| first.clone());
        let keyring =
            Keyring::new(first, Box::new(move || piped.clone().or_else(|| secret_file::read(&path).ok())));
        let registry =
            self.command.clone().map(|command| Arc::new(PeerCommand::new(command)) as Arc<dyn Registry>);
        Ok(FormationOptions {
            founders: self.founders.clone(),
            registry,
            keyring,
            single_node: self.single_node,
            new_cluster,
            cluster_id: self.cluster_id.clone(),
            split_at: split_at.to_vec(),
        })
    }
}

/// Splits the values of the flag or the variable at commas, except for a command.
pub fn split_peers(values: &[String]) -> Vec<String> {
    let parts = values.iter().flat_map(|value| match as_command(value) {
        Some(_) => vec![value.as_str()],
        None => value.split(',').collect(),
    });
    // Templates often set a variable to the empty string instead of omitting it.
    parts.filter(|part| !part.is_empty()).map(str::to_owned).collect()
}

/// Returns the command if `peers` is `exec:COMMAND`.
pub fn find_command(peers: &[String]) -> Result<Option<String>, Failure> {
    const HINT: &str = "--peers 'exec:dig +short SRV _nodenomad._udp.example.com'";
    match peers.iter().find_map(|value| as_command(value)) {
        Some(_) if peers.len() > 1 => {
            Err(Failure::usage("--peers cannot contain both a command and other values").hint(HINT))
        }
        Some("") => Err(Failure::usage("--peers has no command after `exec:`").hint(HINT)),
        command => Ok(command.map(str::to_owned)),
    }
}

/// Returns the command in one value of `--peers`. `exec:7300` is the address of a host named `exec`.
pub fn as_command(value: &str) -> Option<&str> {
    let command = value.trim().strip_prefix("exec:")?.trim_start();
    let is_port = command.split(',').next().is_some_and(|first| first.trim().parse::<u16>().is_ok());
    (!is_port).then_some(command)
}

/// Whether `HOST:PORT` stands for this machine wherever it is used.
pub fn is_loopback_name(name: &str) -> bool {
    name.starts_with("localhost:") || name.parse::<SocketAddr>().is_ok_and(|it| it.ip().is_loopback())
}
