//! Reads and changes the cluster's schedule of backups and its backup log.

use nodenomad_client::Client;
use nodenomad_model::id::NodeId;
use nodenomad_model::version::ClusterVersion;
use nodenomad_model::wire::{BackupLog, BackupSchedule};
use nodenomad_net::wire::backup_request::Body;
use nodenomad_net::wire::{BackupReply, BackupRequest, BackupsGet, admin_request};

use super::error::Error;
use super::outcome::Outcome;
use super::request::Request;

/// The first cluster version in which every node reports whether it is encrypted.
const ENCRYPTED_NODES_SINCE: ClusterVersion = ClusterVersion(6);

/// The hint for a location that the nodes cannot use.
pub const CHECK_LOCATION: &str = "nomad backup ls LOCATION on each node, with the environment of its nomad serve; each node needs the \
     folder or the bucket's credentials, and NODENOMAD_BACKUP_KEY_FILE if the backups are encrypted";

pub async fn status(client: &Client) -> Result<BackupReply, Error> {
    Ok(send(client, Body::Get(BackupsGet {}), "cannot read the state of backups").await?.result)
}

/// Returns the nodes that are known to encrypt their files.
pub async fn encrypted_nodes(client: &Client) -> Result<Vec<NodeId>, Error> {
    if client.map().cluster_version < ENCRYPTED_NODES_SINCE.0 {
        return Ok(Vec::new());
    }
    let reply =
        send(client, Body::EncryptedNodes(BackupsGet {}), "cannot find out whether the nodes are encrypted");
    Ok(reply.await?.result.encrypted_nodes.into_iter().map(NodeId).collect())
}

/// Replaces the schedule. One without a location turns scheduled backups off.
pub async fn set_schedule(client: &Client, schedule: BackupSchedule) -> Result<Outcome<BackupReply>, Error> {
    send(client, Body::Schedule(schedule), "cannot change the backup schedule").await
}

/// Replaces the configuration of the log. One without a location turns the log off.
pub async fn set_log(client: &Client, log: BackupLog) -> Result<Outcome<BackupReply>, Error> {
    send(client, Body::Log(log), "cannot change the backup log").await
}

async fn send(client: &Client, body: Body, what: &str) -> Result<Outcome<BackupReply>, Error> {
    let request = Request::new(admin_request::Body::Backup(BackupRequest { body: Some(body) }), what);
    let (reply, outcome) = request.list(CHECK_LOCATION).send(client).await?;
    Ok(outcome.with("changed the configuration of backups", reply.backup.unwrap_or_default()))
}
