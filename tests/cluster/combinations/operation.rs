//! An entry of the tables of operations, and the means to interrupt an operation.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use nodenomad_client::Client;
use nodenomad_client::local_node::{Authorizer, Delegation};
use nodenomad_model::data::key::Database;
use nodenomad_model::metadata::access::Verb;
use nodenomad_net::wire::{Failure, FailureCode, admin_request, request, schema_request, view_request};

use super::cluster::Cluster;
use super::kinds::Kind;
use super::reply::{self, Reply};
use super::state::{State, Verdict};

pub type Prepare = fn(&mut Cluster) -> LocalBoxFuture<'_, ()>;

pub struct Operation {
    pub name: &'static str,
    /// Selects the kinds of state that the operation is aimed at, one after the other.
    pub targets: fn(&Kind) -> bool,
    /// The permissions that are necessary and sufficient.
    pub needs: &'static [Verb],
    /// Permissions that the user has in every case, because they only improve the operation's checks.
    pub helps: &'static [Verb],
    pub writes: Writes,
    /// Runs once on the fixture, with all permissions. Neighbors in a table that need no preparation share clusters.
    pub prepare: Option<Prepare>,
    pub run: for<'a> fn(&'a Call<'a>) -> LocalBoxFuture<'a, Reply>,
    /// Makes the operation's changes to keys and definitions. Indexes and views follow by themselves.
    pub model: fn(&mut State, &Call<'_>) -> Verdict,
}

/// How an operation makes its changes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Writes {
    /// In one request at most, so that it cannot be interrupted.
    Once,
    /// In several requests, after it has checked all permissions.
    Planned,
    /// In several requests, as its input arrives. It notices a forbidden key only when it gets there, so a
    /// permission for some keys is just another interruption.
    Streamed,
}

/// The fields that most entries share.
pub const USUAL: Operation = Operation {
    name: "",
    targets: Kind::is_definable,
    needs: &[],
    helps: &[],
    writes: Writes::Planned,
    prepare: None,
    run: |_| unreachable!("every operation runs something"),
    model: |_, _| Ok(()),
};

/// One run of an operation.
pub struct Call<'a> {
    pub cluster: &'a Cluster,
    /// The client with which the operation runs.
    pub client: Client,
    pub kind: &'static Kind,
    pub prefix: &'static str,
    /// Whether an earlier run was interrupted.
    pub is_repeated: bool,
    pub is_interrupted: bool,
}

/// Refuses every request after a number of writes, like a node after the user's role was revoked.
struct WriteLimit(AtomicU32);

impl Authorizer for WriteLimit {
    fn authorize(&self, request: &request::Body) -> Result<(), Failure> {
        if self.0.load(Ordering::Relaxed) == 0 && !matches!(request, request::Body::Map(_)) {
            let (code, message) = (FailureCode::FailureForbidden.into(), "the role was revoked".to_owned());
            return Err(Failure { code, message, ..Failure::default() });
        }
        self.0.fetch_sub(u32::from(is_write(request)), Ordering::Relaxed);
        Ok(())
    }
}

fn is_write(request: &request::Body) -> bool {
    use request::Body;
    match request {
        Body::Write(_) | Body::Commit(_) | Body::Memory(_) | Body::Tier(_) => true,
        Body::Outbox(request) => request.is_change(),
        Body::Admin(request) => match &request.body {
            Some(admin_request::Body::Schema(it)) => !matches!(it.body, Some(schema_request::Body::Get(_))),
            Some(admin_request::Body::View(it)) => !matches!(it.body, Some(view_request::Body::List(_))),
            Some(admin_request::Body::ClassChange(it)) => !it.dry_run,
            _ => false,
        },
        _ => false,
    }
}

impl<'a> Call<'a> {
    pub fn new(cluster: &'a Cluster, kind: &'static Kind) -> Call<'a> {
        let client = cluster.user.clone();
        Call { cluster, client, kind, prefix: kind.prefix, is_repeated: false, is_interrupted: false }
    }

    /// Makes the user lose all permissions after a number of writes.
    pub fn interrupted_after(self, writes: u32) -> Call<'a> {
        let authorizer = Box::new(WriteLimit(AtomicU32::new(writes)));
        let delegation =
            Delegation { authorizer, timeout: Duration::from_secs(10), timeout_per_mib: Duration::ZERO };
        Call { client: self.client.delegate(delegation), is_interrupted: true, ..self }
    }

    pub fn repeated(self, is_repeated: bool) -> Call<'a> {
        Call { is_repeated, ..self }
    }

    /// Runs a Redis command in the database of the target. The gateway has its own client, so an interruption revokes the
    /// user's role when a watch reports the first change.
    pub async fn redis(&self, command: &str) -> Reply {
        let (cluster, database) = (self.cluster, self.kind.database);
        let mut changes = None;
        if self.is_interrupted {
            changes =
                Some(cluster.admin.watch(Database::new(database).unwrap().range(), None).await.unwrap());
        }
        let revoke = async {
            if let Some(changes) = &mut changes {
                changes.next().await.unwrap().unwrap();
                cluster.grant(Vec::new()).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            reply = cluster.redis_as_user(database, command) => reply::from_redis(reply),
            never = revoke => never,
        }
    }
}
