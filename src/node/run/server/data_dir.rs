//! The data directory: its layout, and its initialization by bootstrapping or joining a cluster.
//!
//! ```text
//! LOCK           locked while a process uses the directory
//! member.json    cluster and node IDs; written last, so its presence marks the directory as initialized
//! identity.pem   the node's certificate, the cluster's CA certificate, and the node's key
//! endorsements   the signatures with which older members confirm that key
//! authority.bin  only during a bootstrap: the CA's key, until it is stored in the meta shard
//! joining.bin    only while joining: the node's key and certificate signing request
//! formation.json only with a list of founders: the directory's ID, and its state before it became a member
//! node.json      the addresses of the running (or last) process
//! http-address   the local address of the HTTP port; written before the node is ready
//! storage.json   only with encryption or a separate log directory: see `storage`
//! damage         only after damage was found: the marked replicas, and the recent findings
//! wal/           the write-ahead log
//! replicas/      one directory per replica
//! sole/          one marker file per replica that is its shard's only voter, and so holds the only copy
//! ```

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_machine::disk::Disk;
use nodenomad_machine::member::{Bootstrap, read_file, write_file};
use nodenomad_machine::wall_clock::{SystemWallClock, WallClock};
use nodenomad_model::metadata::map::WEIGHT_DEFAULT;
use nodenomad_model::version::SUPPORTED;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::{JoinToken, Secrets};
use nodenomad_net::transport::quic::{QuicTransport, Security};
use nodenomad_net::transport::{Address, Peer, Transport};
use nodenomad_net::wire::JoinRequest;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::lan::{Filter, Lan};
use super::{InitMode, ReadyInfo, ServerOptions, StartError};
use crate::joining::enrollment::{self, Initialised};
use crate::meta::join::{self, JoinError};

const NODE_FILE: &str = "node.json";

/// How long a joining node keeps retrying.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// `node.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeFile {
    pub node_id: u64,
    pub pid: u32,
    pub quic: String,
    pub http: String,
    pub cluster_id: String,
    /// The local UDP port, which behind NAT differs from that of `quic`. Releases up to 0.3.0 did not record it.
    pub listen_port: Option<u16>,
}

impl NodeFile {
    pub(super) fn from_ready_info(info: &ReadyInfo, listen: SocketAddr) -> NodeFile {
        NodeFile {
            node_id: info.node.0,
            pid: std::process::id(),
            quic: info.quic.clone(),
            http: info.http.clone(),
            cluster_id: info.cluster_id.clone(),
            listen_port: Some(listen.port()),
        }
    }

    pub(super) fn read(disk: &Arc<dyn Disk>) -> Option<NodeFile> {
        serde_json::from_slice(&read_file(&**disk, Path::new(NODE_FILE)).ok()??).ok()
    }

    pub(super) fn write(&self, disk: &Arc<dyn Disk>) -> std::io::Result<()> {
        let bytes = serde_json::to_vec_pretty(self).expect("the node file serializes to JSON");
        write_file(&**disk, Path::new(NODE_FILE), &bytes)
    }
}

/// Loads the data directory. If it is not initialized yet, bootstraps or joins a cluster.
pub(super) async fn initialise(
    options: &ServerOptions,
    lan: Option<&Lan>,
    disk: &Arc<dyn Disk>,
    listen: SocketAddr,
) -> Result<Initialised, StartError> {
    let failed = |error| StartError::from_init(options, error);
    if let Some(ready) = enrollment::load(disk).map_err(failed)? {
        return Ok(ready);
    }
    match &options.start {
        InitMode::Resume | InitMode::Peers(_) => {
            Err(StartError::NotInitialised { dir: options.data_dir.clone() })
        }
        InitMode::Bootstrap { split_at } => {
            let cluster_id = enrollment::new_cluster_id(&Secrets::System);
            let bootstrap = Bootstrap { split_at: split_at.clone(), founding: None };
            enrollment::found(disk, &cluster_id, bootstrap, options.insecure, SystemWallClock.now_ms())
                .map_err(failed)
        }
        InitMode::Join { addresses, token } => {
            let token: JoinToken = token.trim().parse().map_err(StartError::Token)?;
            let addresses = match lan {
                Some(lan) => find_issuer(lan, &token).await?,
                None => addresses.clone(),
            };
            join_cluster(options, disk, listen, &addresses, &token).await
        }
    }
}

/// Returns the announced members of the cluster that has issued `token`.
async fn find_issuer(lan: &Lan, token: &JoinToken) -> Result<Vec<Address>, JoinError> {
    let deadline = Instant::now() + JOIN_TIMEOUT;
    while Instant::now() < deadline {
        let found = lan.lookup(Filter::CaFingerprint(&token.ca_fingerprint)).await;
        if !found.is_empty() {
            return Ok(found);
        }
    }
    let last = "no member of the token's cluster announces itself there".to_owned();
    Err(JoinError::Unreachable { addresses: vec!["the LAN".to_owned()], last })
}

async fn join_cluster(
    options: &ServerOptions,
    disk: &Arc<dyn Disk>,
    listen: SocketAddr,
    addresses: &[Address],
    token: &JoinToken,
) -> Result<Initialised, StartError> {
    let directory = |source| StartError::Directory { dir: options.data_dir.clone(), source };
    let joining = enrollment::begin_join(&**disk).map_err(|error| StartError::from_init(options, error))?;
    let security = match options.insecure {
        true => Security::Insecure { claim: Peer::Stranger },
        false => Security::JoinOnly { expect_ca_fingerprint: token.ca_fingerprint.clone() },
    };
    let transport = QuicTransport::bind(None, security, Exec::Threads)
        .map_err(|error| StartError::Listen { address: listen, source: error.into() })?;
    let transport: Arc<dyn Transport> = Arc::new(transport);
    let request = JoinRequest {
        token_id: token.id.clone(),
        secret: Bytes::copy_from_slice(token.secret()),
        csr_der: joining.csr_der.clone().into(),
        quic: options.advertised(listen),
        http: String::new(),
        zone: options.zone.clone(),
        weight: options.weight.unwrap_or(WEIGHT_DEFAULT),
        labels: options.labels.clone(),
        versions: SUPPORTED.to_wire(),
    };
    let result = join::join_cluster(&transport, Exec::Threads, addresses, &request, JOIN_TIMEOUT).await;
    transport.close().await;
    enrollment::finish_join(disk, joining, result?, options.insecure).map_err(directory)
}
