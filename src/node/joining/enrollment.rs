//! Enrollment: the files that make a data directory part of a cluster, either as its first node or as a joined one.
//!
//! `member.json` is written last. A crash before that leaves a directory that can enroll again, and a joining node
//! then repeats its request with the same key.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nodenomad_machine::disk::Disk;
use nodenomad_machine::member::{Bootstrap, Member, Seed, read_file, write_file};
use nodenomad_model::id::{NodeId, ReplicaId};
use nodenomad_model::metadata::config::Settings;
use nodenomad_model::wire::AuthorityRecord;
use nodenomad_net::identity::{Authority, Identity, IdentityError, NodeKey, Secrets, peer_from_certificate};
use nodenomad_net::transport::Peer;
use nodenomad_net::wire::JoinReply;
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::meta::bootstrap::{FIRST_NODE, FIRST_REPLICA};

/// The PEM file with the node's certificate, the cluster's CA certificate and the node's key.
pub const IDENTITY_FILE: &str = "identity.pem";
const AUTHORITY_FILE: &str = "authority.bin";
const JOINING_FILE: &str = "joining.bin";

/// An initialized data directory, with the identity that the node needs to participate.
pub struct Initialised {
    pub member: Member,
    pub identity: Option<Identity>,
    /// The cluster's CA, until the first node has stored it in the meta shard.
    pub authority: Option<AuthorityRecord>,
    /// This process has initialized the directory.
    pub fresh: bool,
}

/// Why a directory could not be loaded or initialized.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Disk(#[from] io::Error),
}

/// The key and signing request that a joining node persists, so that it can retry with the same key.
#[derive(Serialize, Deserialize)]
pub struct Joining {
    key_der: Vec<u8>,
    pub csr_der: Vec<u8>,
}

/// Loads the directory, if it belongs to a cluster.
pub fn load(disk: &Arc<dyn Disk>) -> Result<Option<Initialised>, InitError> {
    let Some(member) = Member::load(disk)? else { return Ok(None) };
    let identity = match member.insecure {
        true => None,
        false => Some(load_identity(disk, &member)?),
    };
    let authority = read_file(&**disk, Path::new(AUTHORITY_FILE))?;
    let authority = authority.and_then(|bytes| AuthorityRecord::decode(&bytes[..]).ok());
    Ok(Some(Initialised { member, identity, authority, fresh: false }))
}

/// Loads the certificate and checks that it names this node. With a client's or another node's identity, peers would
/// reject this node or mistake it for the other.
fn load_identity(disk: &Arc<dyn Disk>, member: &Member) -> Result<Identity, InitError> {
    let bytes = read_file(&**disk, Path::new(IDENTITY_FILE))?;
    let bytes = bytes.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, IDENTITY_FILE))?;
    let identity = Identity::from_pem(&String::from_utf8_lossy(&bytes))?;
    let (found, expected) =
        (peer_from_certificate(&identity.cert_der, &member.cluster_id)?, Peer::Node(member.node));
    match found == expected {
        true => Ok(identity),
        false => Err(IdentityError::Another { found, expected }.into()),
    }
}

/// Generates the ID of a new cluster.
pub fn new_cluster_id(secrets: &Secrets) -> String {
    format!("{:016x}", u64::from_le_bytes(secrets.generate()))
}

/// Makes the directory the first node of a new cluster. The node creates the cluster when it starts.
pub fn found(
    disk: &Arc<dyn Disk>,
    cluster_id: &str,
    bootstrap: Bootstrap,
    insecure: bool,
    now_ms: u64,
) -> Result<Initialised, InitError> {
    let member = Member {
        cluster_id: cluster_id.to_owned(),
        node: FIRST_NODE,
        meta_replica: FIRST_REPLICA,
        insecure,
        seeds: Vec::new(),
        opened: false,
        fenced: false,
        bootstrap: Some(bootstrap),
    };
    let (identity, authority) = match insecure {
        true => (None, None),
        false => {
            let lifetime = Duration::from_millis(Settings::default().member_certificate_ms);
            let authority = Authority::create(cluster_id, now_ms)?.with_lifetime(lifetime);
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
pub fn save_identity(disk: &dyn Disk, identity: &Identity) -> io::Result<()> {
    write_file(disk, Path::new(IDENTITY_FILE), identity.to_pem().as_bytes())
}

/// Deletes the CA's key from this directory, once the meta shard stores the key and the administrator has an
/// identity.
pub fn remove_authority_file(disk: &dyn Disk) -> io::Result<()> {
    disk.remove(Path::new(AUTHORITY_FILE))?;
    disk.sync_dir(Path::new(""))
}

/// Returns true if the directory may have sent a join request.
pub fn is_joining(disk: &dyn Disk) -> io::Result<bool> {
    disk.exists(Path::new(JOINING_FILE))
}

/// Returns the key of an earlier attempt to join, or generates and persists one.
pub fn begin_join(disk: &dyn Disk) -> Result<Joining, InitError> {
    let path = Path::new(JOINING_FILE);
    if let Some(bytes) = read_file(disk, path)?
        && let Ok(joining) = serde_json::from_slice(&bytes)
    {
        return Ok(joining);
    }
    let key = NodeKey::generate()?;
    let joining = Joining { key_der: key.key_der, csr_der: key.csr_der };
    write_file(disk, path, &serde_json::to_vec(&joining).expect("the join state serializes to JSON"))?;
    Ok(joining)
}

/// Stores the certificate and the IDs with which the cluster has admitted this node.
pub fn finish_join(
    disk: &Arc<dyn Disk>,
    joining: Joining,
    reply: JoinReply,
    insecure: bool,
) -> io::Result<Initialised> {
    let identity = (!insecure).then(|| Identity {
        ca_der: reply.ca_der.to_vec(),
        cert_der: reply.certificate_der.to_vec(),
        key_der: joining.key_der,
    });
    if let Some(identity) = &identity {
        save_identity(&**disk, identity)?;
    }
    let seeds = reply.nodes.iter().map(|node| Seed { node: NodeId(node.node), quic: node.quic.clone() });
    let member = Member {
        cluster_id: reply.cluster_id,
        node: NodeId(reply.node),
        meta_replica: ReplicaId(reply.meta_replica),
        insecure,
        seeds: seeds.collect(),
        opened: false,
        fenced: false,
        bootstrap: None,
    };
    member.save(disk)?;
    disk.remove(Path::new(JOINING_FILE))?;
    Ok(Initialised { member, identity, authority: None, fresh: true })
}
