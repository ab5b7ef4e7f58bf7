//! The data directory: its layout, and its initialization by bootstrapping or joining a cluster.
//!
//! ```text
//! LOCK           locked while a process uses the directory
//! member.json    cluster and node IDs; written last, so its presence marks the directory as initialized
//! identity.pem   the node's certificate, the cluster's CA certificate, and the node's key
//! authority.bin  only during a bootstrap: the CA's key, until it is stored in the meta shard
//! joining.bin    only while joining: the node's key and certificate signing request
//! node.json      the addresses of the running (or last) process
//! storage.json   only with encryption or a separate log directory: see `storage`
//! wal/           the write-ahead log
//! replicas/      one directory per replica
//! sole/          one marker file per replica that is its shard's only voter, and so holds the only copy
//! ```

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::disk::Disk;
use crate::member::{Bootstrap, Member, Seed, read_file, write_file};
use crate::meta::bootstrap::{FIRST_NODE, FIRST_REPLICA};
use crate::meta::join;
use crate::wall_clock::{SystemWallClock, WallClock};
use nodenomad_model::config::Settings;
use nodenomad_model::id::{NodeId, ReplicaId};
use nodenomad_model::version::SUPPORTED;
use nodenomad_model::wire::AuthorityRecord;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::{
    Authority, Identity, IdentityError, JoinToken, NodeKey, peer_from_certificate,
};
use nodenomad_net::transport::quic::{QuicTransport, Security};
use nodenomad_net::transport::{Address, Peer, Transport};
use nodenomad_net::wire::JoinRequest;

use super::{InitMode, ReadyInfo, ServerOptions, StartError};

/// The PEM file with the node's certificate, the cluster's CA certificate and the node's key.
pub const IDENTITY_FILE: &str = "identity.pem";
const AUTHORITY_FILE: &str = "authority.bin";
const JOINING_FILE: &str = "joining.bin";
const NODE_FILE: &str = "node.json";

/// How long a joining node keeps retrying.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// An initialized data directory, with the identity that the node needs to participate.
pub(super) struct Initialised {
    pub member: Member,
    pub identity: Option<Identity>,
    pub authority: Option<AuthorityRecord>,
    pub fresh: bool,
}

/// `node.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeFile {
    pub node_id: u64,
    pub pid: u32,
    pub quic: String,
    pub http: String,
    pub cluster_id: String,
}

impl NodeFile {
    pub(super) fn from_ready_info(info: &ReadyInfo) -> NodeFile {
        NodeFile {
            node_id: info.node.0,
            pid: std::process::id(),
            quic: info.quic.clone(),
            http: info.http.clone(),
            cluster_id: info.cluster_id.clone(),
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
    disk: &Arc<dyn Disk>,
    listen: SocketAddr,
) -> Result<Initialised, StartError> {
    let directory = |source| StartError::Directory { dir: options.data_dir.clone(), source };
    if let Some(member) = Member::load(disk).map_err(directory)? {
        let identity = match member.insecure {
            true => None,
            false => Some(load_identity(disk, &member).map_err(directory)??),
        };
        let authority = read_file(&**disk, Path::new(AUTHORITY_FILE)).map_err(directory)?;
        let authority = authority.and_then(|bytes| AuthorityRecord::decode(&bytes[..]).ok());
        return Ok(Initialised { member, identity, authority, fresh: false });
    }
    match &options.start {
        InitMode::Resume => Err(StartError::NotInitialised { dir: options.data_dir.clone() }),
        InitMode::Bootstrap { split_at } => bootstrap(options, disk, split_at).map_err(|error| match error {
            InitError::Identity(error) => StartError::Identity(error),
            InitError::Disk(error) => directory(error),
        }),
        InitMode::Join { addresses, token } => join_cluster(options, disk, listen, addresses, token).await,
    }
}

#[derive(Debug, thiserror::Error)]
enum InitError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Disk(#[from] std::io::Error),
}

fn load_identity(disk: &Arc<dyn Disk>, member: &Member) -> std::io::Result<Result<Identity, IdentityError>> {
    let bytes = read_file(&**disk, Path::new(IDENTITY_FILE))?;
    let bytes = bytes.ok_or_else(|| std::io::Error::new(std::io::ErrorKind::NotFound, IDENTITY_FILE))?;
    Ok(Identity::from_pem(&String::from_utf8_lossy(&bytes))
        .and_then(|identity| check_identity(&identity, member).map(|()| identity)))
}

/// Checks that the certificate names this node. With a client's or another node's identity, peers would
/// reject this node or mistake it for the other.
fn check_identity(identity: &Identity, member: &Member) -> Result<(), IdentityError> {
    let (found, expected) =
        (peer_from_certificate(&identity.cert_der, &member.cluster_id)?, Peer::Node(member.node));
    match found == expected {
        true => Ok(()),
        false => Err(IdentityError::Another { found, expected }),
    }
}

fn bootstrap(
    options: &ServerOptions,
    disk: &Arc<dyn Disk>,
    split_at: &[Vec<u8>],
) -> Result<Initialised, InitError> {
    let mut id = [0u8; 8];
    getrandom::fill(&mut id).expect("the operating system provides random bytes");
    let cluster_id = format!("{:016x}", u64::from_le_bytes(id));
    let member = Member {
        cluster_id: cluster_id.clone(),
        node: FIRST_NODE,
        meta_replica: FIRST_REPLICA,
        insecure: options.insecure,
        seeds: Vec::new(),
        opened: false,
        bootstrap: Some(Bootstrap { split_at: split_at.to_vec() }),
    };
    let (identity, authority) = match options.insecure {
        true => (None, None),
        false => {
            let now_ms = SystemWallClock.now_ms();
            let lifetime = Duration::from_millis(Settings::default().member_certificate_ms);
            let authority = Authority::create(&cluster_id, now_ms)?.with_lifetime(lifetime);
            let identity = authority.issue_node(FIRST_NODE, now_ms)?;
            let (certificate_der, key_der) = authority.to_parts();
            let (certificate_der, key_der) = (certificate_der.into(), key_der.into());
            let record = AuthorityRecord { certificate_der, key_der, ..AuthorityRecord::default() };
            write_file(&**disk, Path::new(AUTHORITY_FILE), &record.encode_to_vec())?;
            save_identity(&**disk, &identity)?;
            (Some(identity), Some(record))
        }
    };
    member.save(disk)?;
    Ok(Initialised { member, identity, authority, fresh: true })
}

/// Atomically replaces the node's identity file.
pub(super) fn save_identity(disk: &dyn Disk, identity: &Identity) -> std::io::Result<()> {
    write_file(disk, Path::new(IDENTITY_FILE), identity.to_pem().as_bytes())
}

/// Deletes the CA's key from this directory, once the meta shard stores the key and the administrator has an
/// identity.
pub(super) fn remove_authority_file(disk: &Arc<dyn Disk>) -> std::io::Result<()> {
    disk.remove(Path::new(AUTHORITY_FILE))?;
    disk.sync_dir(Path::new(""))
}

/// The key and signing request that a joining node persists, so that it can retry with the same key.
#[derive(Serialize, Deserialize)]
struct Joining {
    key_der: Vec<u8>,
    csr_der: Vec<u8>,
}

async fn join_cluster(
    options: &ServerOptions,
    disk: &Arc<dyn Disk>,
    listen: SocketAddr,
    addresses: &[Address],
    token: &str,
) -> Result<Initialised, StartError> {
    let directory = |source| StartError::Directory { dir: options.data_dir.clone(), source };
    let token: JoinToken = token.trim().parse().map_err(StartError::Token)?;
    let joining = joining_key(disk).map_err(|error| match error {
        InitError::Identity(error) => StartError::Identity(error),
        InitError::Disk(error) => directory(error),
    })?;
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
        weight: options.weight,
        versions: SUPPORTED.to_wire(),
    };
    let result = join::join_cluster(&transport, Exec::Threads, addresses, &request, JOIN_TIMEOUT).await;
    transport.close().await;
    let reply = result?;
    let identity = match options.insecure {
        true => None,
        false => Some(Identity {
            ca_der: reply.ca_der.to_vec(),
            cert_der: reply.certificate_der.to_vec(),
            key_der: joining.key_der,
        }),
    };
    if let Some(identity) = &identity {
        save_identity(&**disk, identity).map_err(directory)?;
    }
    let seeds = reply.nodes.iter().map(|node| Seed { node: NodeId(node.node), quic: node.quic.clone() });
    let member = Member {
        cluster_id: reply.cluster_id,
        node: NodeId(reply.node),
        meta_replica: ReplicaId(reply.meta_replica),
        insecure: options.insecure,
        seeds: seeds.collect(),
        opened: false,
        bootstrap: None,
    };
    member.save(disk).map_err(directory)?;
    disk.remove(Path::new(JOINING_FILE)).map_err(directory)?;
    Ok(Initialised { member, identity, authority: None, fresh: true })
}

fn joining_key(disk: &Arc<dyn Disk>) -> Result<Joining, InitError> {
    let path = Path::new(JOINING_FILE);
    if let Some(bytes) = read_file(&**disk, path)?
        && let Ok(joining) = serde_json::from_slice(&bytes)
    {
        return Ok(joining);
    }
    let key = NodeKey::generate()?;
    let joining = Joining { key_der: key.key_der, csr_der: key.csr_der };
    write_file(&**disk, path, &serde_json::to_vec(&joining).expect("the join state serializes to JSON"))?;
    Ok(joining)
}
