//! The candidates that come from the cluster. They are read with the user's permissions, and any error yields none.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use clap_complete::engine::CompletionCandidate;

use nodenomad_admin::{access, jobs, migrations};
use nodenomad_client::Client;
use nodenomad_model::id::{MigrationId, NodeId, ShardId};
use nodenomad_view::browse::folder::{self, FolderQuery};
use nodenomad_view::escape;

/// How long to wait for the cluster.
pub const TIMEOUT: Duration = Duration::from_millis(500);

/// What an argument names.
#[derive(Clone, Copy)]
pub enum Kind {
    Key,
    Shard,
    Node,
    Migration,
    Job,
    User,
}

/// Selects the names of one kind that start with `typed`.
pub struct Request {
    pub kind: Kind,
    pub typed: OsString,
}

pub async fn list(client: &Client, request: Request) -> Vec<CompletionCandidate> {
    let mut found =
        tokio::time::timeout(TIMEOUT, fetch(client, &request)).await.ok().flatten().unwrap_or_default();
    found.retain(|one| one.get_value().as_bytes().starts_with(request.typed.as_bytes()));
    found
}

pub fn candidate(name: impl ToString, description: &str) -> CompletionCandidate {
    CompletionCandidate::new(name.to_string()).help(Some(escape::cell(description.as_bytes()).into()))
}

async fn fetch(client: &Client, request: &Request) -> Option<Vec<CompletionCandidate>> {
    let mut found = Vec::new();
    match request.kind {
        Kind::Key => {
            // Leaves time for the listing if the meta leader does not respond.
            let catalog = Some(folder::catalog(client, TIMEOUT / 2).await);
            let query = FolderQuery { catalog, ..FolderQuery::new(request.typed.as_bytes()) };
            let listing = folder::list(client, &query).await.ok()?;
            // A shell inserts the common prefix of the candidates, which the omitted keys may not have.
            if listing.next.is_some() && listing.entries.first()?.name != request.typed.as_bytes() {
                found.push(CompletionCandidate::new(&request.typed));
            }
            found.extend(
                listing.entries.iter().map(|entry| CompletionCandidate::new(OsStr::from_bytes(&entry.name))),
            );
        }
        Kind::Shard => {
            for route in client.map().shards() {
                let nodes: Vec<String> =
                    route.replicas.iter().map(|replica| replica.node.to_string()).collect();
                found.push(candidate(route.shard, &format!("on {}", nodes.join(" "))));
            }
        }
        Kind::Node => {
            found.extend(client.members().into_iter().map(|(node, address)| candidate(node, &address.0)))
        }
        // The most recent migration or job comes first, because it is the most likely choice.
        Kind::Migration => {
            for one in migrations::list(client).await.ok()?.iter().rev() {
                let description =
                    format!("{} to {}, {}", ShardId(one.shard), NodeId(one.target), one.state.word());
                found.push(candidate(MigrationId(one.id), &description));
            }
        }
        Kind::Job => {
            let all = jobs::list(client).await.ok()?;
            found.extend(all.iter().rev().map(|job| candidate(job.id, &job.description)));
        }
        Kind::User => {
            let directory = access::directory(client).await.ok()?;
            found.extend(directory.users.iter().map(|user| candidate(&user.name, &user.roles.join(" "))));
        }
    }
    Some(found)
}
