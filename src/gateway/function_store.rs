//! The storage of the Redis gateway's function libraries, as a catalog and its digest ([`function_rows`]).
//!
//! Every user can call functions, so the catalog is read with the node's privileges. A function runs with the
//! permissions of its caller, so a change needs the permission to read and write all keys, which are all that a function
//! can reach, and the permission to change the cluster's configuration.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::local_node::{Authorizer, Delegation};
use nodenomad_client::{Client, Error, ReadOptions, Txn};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::metadata::access::Verb;
use nodenomad_net::wire::{Failure, request};
use nodenomad_node::features::audit::AuditOutcome;
use nodenomad_node::serve::data::function_rows::{self, catalog_key, digest, digest_key};
use nodenomad_node::serve::{NodeRequestHandler, RequiredPermission};

use super::caller::{Caller, OPERATION_TIMEOUT};

/// Reads and changes the catalog.
pub struct FunctionStore {
    requests: Arc<NodeRequestHandler>,
    client: Client,
}

/// Why the catalog was not read or changed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum FunctionStoreError {
    /// The refusal is in the audit log.
    #[error("changing functions requires the permissions `config`, and `read` and `write` on all keys")]
    Denied,
    #[error(transparent)]
    Cluster(#[from] Error),
}

/// The delegation exists only for its time limit.
struct NodePrivileges;

impl Authorizer for NodePrivileges {
    fn authorize(&self, _: &request::Body) -> Result<(), Failure> {
        Ok(())
    }
}

impl FunctionStore {
    pub(super) fn new(requests: &Arc<NodeRequestHandler>, node_client: &Client) -> FunctionStore {
        let client = node_client.delegate(Delegation {
            authorizer: Box::new(NodePrivileges),
            timeout: OPERATION_TIMEOUT,
            timeout_per_mib: Duration::ZERO,
        });
        FunctionStore { requests: Arc::clone(requests), client }
    }

    /// Returns the current catalog and its digest, or `None` if the digest is still `cached`. Both are empty if
    /// there are no libraries.
    pub async fn read_if_changed(&self, cached: &[u8]) -> Result<Option<(Bytes, Bytes)>, FunctionStoreError> {
        if read(&self.client, digest_key(), None).await? == cached {
            return Ok(None);
        }
        // The catalog may be newer than the digest that was just read.
        let catalog = read_catalog(&self.client, None).await?;
        Ok(Some((catalog.clone(), digest(&catalog))))
    }

    /// Checks that the caller is allowed to change the catalog. `action` describes the change for the audit log.
    pub fn authorize(&self, caller: &Caller, action: &str) -> Result<(), FunctionStoreError> {
        let on_all_keys = |verb| caller.is_allowed_on_range(verb, &KeyRange::user());
        if !(caller.is_allowed(RequiredPermission::Cluster(Verb::Config))
            && on_all_keys(Verb::Read)
            && on_all_keys(Verb::Write))
        {
            caller.deny(action);
            return Err(FunctionStoreError::Denied);
        }
        Ok(())
    }

    /// Atomically replaces the catalog with what `edit` makes of it, unless `edit` refuses. `edit` is called again
    /// after a conflict.
    pub async fn change<R>(
        &self,
        caller: &Caller,
        action: &str,
        edit: impl Fn(&Bytes) -> Result<Bytes, R>,
    ) -> Result<Result<(), R>, FunctionStoreError> {
        self.authorize(caller, action)?;
        let result = edit_catalog(&self.client, edit).await;
        let outcome = match &result {
            Ok(Ok(())) => AuditOutcome::Done,
            Ok(Err(_)) => AuditOutcome::Refused("invalid".to_owned()),
            Err(Error::Unknown(_)) => AuditOutcome::Unknown,
            Err(_) => AuditOutcome::Refused("failed".to_owned()),
        };
        self.requests.audit.record_limited(&caller.identity().audit_actor(), action, &outcome, None);
        Ok(result?)
    }
}

/// Reads the catalog with the permissions of `client`, optionally from a snapshot.
pub async fn read_catalog(client: &Client, at: Option<Timestamp>) -> Result<Bytes, Error> {
    read(client, catalog_key(), at).await
}

/// The transaction of [`FunctionStore::change`], with the permissions of `client`.
pub async fn edit_catalog<R>(
    client: &Client,
    edit: impl Fn(&Bytes) -> Result<Bytes, R>,
) -> Result<Result<(), R>, Error> {
    let edit = &edit;
    let work = |txn: Txn| async move {
        let key = catalog_key();
        txn.snapshot_of(&[KeyRange::of(&key)]).await?;
        let found = txn.get_many(&[key]).await?.into_values().flatten().next();
        let old = found.map(|found| found.value.value).unwrap_or_default();
        let new = match edit(&old) {
            Ok(new) => new,
            Err(refusal) => return Ok(Err(refusal)),
        };
        // Applications commonly load the same library at every start.
        if new != old {
            for (key, value) in function_rows::rows(new) {
                txn.write(key, value, RowKind::Value, None)?;
            }
        }
        Ok::<_, Error>(Ok(()))
    };
    client.txn(work).await
}

async fn read(client: &Client, key: Key, at: Option<Timestamp>) -> Result<Bytes, Error> {
    let found = client.get_many(&[key], &ReadOptions { at, ..ReadOptions::default() }).await?;
    Ok(found.into_values().flatten().next().map(|found| found.value.value).unwrap_or_default())
}
