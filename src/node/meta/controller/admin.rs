//! Dispatches admin requests to the controller's modules, and defines the errors that they return.

use std::time::Duration;

use bytes::Bytes;
use nodenomad_model::data::key::{Key, KeyRange, SYSTEM_PREFIX};
use nodenomad_model::id::{PlanId, ShardId};
use nodenomad_model::jobs::data_job::JobClaim;
use nodenomad_model::metadata::system::{SystemKey, is_sealed};
use nodenomad_model::metadata::token::redact;
use nodenomad_model::reason::UNKNOWN_REQUEST;
use nodenomad_model::schedule::placement::Problem;
use nodenomad_model::wire::{Attribution, CredentialRecord, TokenRecord};
use nodenomad_net::transport::{Connection, Peer};
use nodenomad_net::wire::{self, AdminReply, AdminRequest, admin_request::Body};
use prost::Message;

use super::Controller;
use crate::meta::metadata::MetaError;

/// Maximum number of attempts for a metadata change that conflicts with concurrent changes.
const ATTEMPTS_MAX: usize = 16;
/// How long to wait for the view to catch up with the stored metadata. That normally takes milliseconds.
const VIEW_SYNC_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of rows in one listing of system keys.
const ROWS_MAX: usize = 10_000;
/// Maximum size of one listing of system keys, in bytes.
const ROWS_MAX_BYTES: usize = 8 << 20;

/// Why an admin request failed. Nothing was changed, unless the meta shard's own response was lost.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Forbidden(String),
    /// A concurrent or earlier change conflicts with the request.
    #[error("{0}")]
    Conflict(String),
    /// A temporary failure. The same request can be retried shortly.
    #[error("{0}")]
    Busy(String),
    #[error("the split point of shard {0} is still being computed")]
    SplitPointPending(ShardId),
    #[error(transparent)]
    Meta(#[from] MetaError),
}

impl From<&Problem> for AdminError {
    fn from(problem: &Problem) -> AdminError {
        AdminError::Invalid(format!("{}; {}", problem.text, problem.hint))
    }
}

/// The authenticated identity of the peer that sent an admin request.
#[derive(Clone, Debug)]
pub struct AdminCaller {
    pub peer: Peer,
    /// The hash of the caller's public key.
    pub key_hash: Option<[u8; 32]>,
    /// The data job for which the caller changes a definition.
    pub job: Option<JobClaim>,
    /// The credentials of a user that the caller restores from a backup.
    pub restored: Vec<CredentialRecord>,
}

impl AdminCaller {
    pub fn from_connection(connection: &dyn Connection) -> AdminCaller {
        AdminCaller {
            peer: connection.peer().clone(),
            key_hash: connection.key_hash(),
            job: None,
            restored: Vec::new(),
        }
    }
}

/// Whether the handler of a request obeys `dry_run`. Any other handler would make the change.
fn has_dry_run(body: &Body) -> bool {
    use wire::access_request::Body as Access;
    match body {
        Body::ConfigSet(_) | Body::TokenRevoke(_) => true,
        Body::View(view) => matches!(view.body, Some(wire::view_request::Body::Create(_))),
        Body::Access(access) => matches!(
            access.body,
            Some(
                Access::UserAdd(_)
                    | Access::UserRemove(_)
                    | Access::UserGrant(_)
                    | Access::RolePut(_)
                    | Access::UserTokenNew(_)
                    | Access::CredentialRevoke(_)
            )
        ),
        _ => false,
    }
}

impl Controller {
    /// Serves a request that this node makes itself.
    pub async fn serve(&self, request: AdminRequest) -> Result<AdminReply, AdminError> {
        let caller = AdminCaller {
            peer: Peer::Node(self.reports.node()),
            key_hash: None,
            job: None,
            restored: Vec::new(),
        };
        self.serve_for(request, &caller).await
    }

    /// Serves one request from a caller who is already authorized.
    pub async fn serve_for(
        &self,
        request: AdminRequest,
        caller: &AdminCaller,
    ) -> Result<AdminReply, AdminError> {
        let unknown = || AdminError::Invalid(UNKNOWN_REQUEST.to_owned());
        let (body, dry_run) = match request.body.ok_or_else(unknown)? {
            Body::DryRun(change) => (change.body.filter(has_dry_run).ok_or_else(unknown)?, true),
            body => (body, false),
        };
        let user = match (&request.on_behalf_of, &caller.peer) {
            (Some(gateway_caller), Peer::Node(_)) => gateway_caller.user.as_str(),
            (_, Peer::Client(name)) => name,
            (_, Peer::Node(_) | Peer::Stranger) => "",
        };
        let is_member = request.on_behalf_of.is_none() && matches!(caller.peer, Peer::Node(_));
        let body = &body;
        self.retry_conflicts(|| async move {
            match body {
                Body::DryRun(_) => Err(AdminError::Invalid(UNKNOWN_REQUEST.to_owned())),
                Body::TokenNew(new) => self.token_new(new).await,
                Body::TokenRevoke(revoke) => self.token_revoke(&revoke.id, dry_run).await,
                Body::SecretRotate(rotate) => self.secret_rotate(&rotate.public_key).await,
                Body::TokenList(_) => self.tokens(),
                Body::ConfigSet(set) => self.config_set(set, user, dry_run).await,
                Body::ConfigGet(_) => self.config_get(),
                Body::ClassChange(change) => {
                    Box::pin(self.class_change(change, (!is_member).then_some(user), caller.job)).await
                }
                Body::ClassProgress(progress) => self.class_progress(&progress.prefix),
                Body::NodeOrder(order) => self.node_order(order, user).await,
                Body::PlanGet(get) => self.plan_get(get),
                Body::NodeLabel(change) => self.node_label(change).await,
                Body::PlacementGet(get) => self.placement_get(*get),
                Body::LeadSet(set) => self.lead_set(*set).await,
                Body::ShardSplit(split) => self.shard_split(split, user).await,
                Body::ShardMerge(merge) => self.shard_merge(*merge, user).await,
                Body::WhyGet(get) => self.why_get(get).await,
                Body::PlanApply(apply) => self.plan_apply(apply, user).await,
                Body::PlanList(_) => self.plan_list(),
                Body::PlanStop(stop) => self.plan_stop(PlanId(stop.id)).await,
                Body::View(view) => {
                    Box::pin(self.view_request(view, (!is_member).then_some(user), caller.job, dry_run)).await
                }
                Body::Feed(feed) => Box::pin(self.feed_request(feed, (!is_member).then_some(user))).await,
                Body::MetaGet(get) => self.meta_get(get),
                Body::MigrationBegin(begin) => self.migration_begin(begin, user).await,
                Body::MigrationOrder(order) => self.migration_order(order, user).await,
                Body::MigrationList(_) => self.migration_list(),
                Body::UpgradeOrder(order) => self.upgrade_order(*order).await,
                Body::Schema(schema) => Box::pin(self.schemas(schema, user, caller.job)).await,
                Body::ScriptLoad(load) => self.script_load(&load.text).await,
                Body::ScriptFlush(_) => self.script_flush().await,
                Body::Backup(request_body) => self.backups(request_body, user).await,
                Body::Access(request_body) => Box::pin(self.access(request_body, caller, dry_run)).await,
            }
        })
        .await
    }

    /// Runs `attempt` on a current view, and again while it loses a compare-and-set, at most [`ATTEMPTS_MAX`] times.
    pub(super) async fn retry_conflicts<T, F: Future<Output = Result<T, AdminError>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, AdminError> {
        for _ in 0..ATTEMPTS_MAX {
            self.sync_view().await?;
            match attempt().await {
                Err(AdminError::Meta(MetaError::Conflict)) => {}
                result => return result,
            }
        }
        Err(MetaError::Conflict.into())
    }

    /// Waits until the view has caught up with the stored metadata, so that no request is refused because of
    /// stale state.
    pub async fn sync_view(&self) -> Result<(), AdminError> {
        let newest = self.metadata.replica()?.store.state(|state| state.highest_stamp);
        let mut views = self.view.watch();
        let seen = views.wait_for(|cluster| cluster.map.version() >= newest);
        match tokio::time::timeout(VIEW_SYNC_TIMEOUT, seen).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(AdminError::Busy("this node's view of the cluster metadata is out of date".to_owned())),
        }
    }

    /// Records that `user` acts now.
    pub(super) fn attribution(&self, user: &str) -> Box<Attribution> {
        Box::new(Attribution { user: user.to_owned(), at_ms: self.clock.wall_ms() })
    }

    fn meta_get(&self, get: &wire::MetaGet) -> Result<AdminReply, AdminError> {
        let prefix = if get.start.is_empty() { SYSTEM_PREFIX } else { &get.start[..] };
        let range = KeyRange::with_prefix(prefix).map_err(|error| AdminError::Invalid(error.to_string()))?;
        if !range.start.is_system() {
            return Err(AdminError::Invalid("system keys start with `_/`".to_owned()));
        }
        let mut rows = self.rows(&range, ROWS_MAX)?;
        for row in rows.iter_mut().filter(|row| is_token(&row.key)) {
            // Even the hash of a token's secret must not be disclosed.
            let record = TokenRecord::decode(row.value.clone());
            row.value = record.map(|record| redact(&record).encode_to_vec().into()).unwrap_or_default();
        }
        Ok(AdminReply { rows, ..AdminReply::default() })
    }

    /// Returns the rows of a range of system keys, without the secret ones.
    pub(super) fn rows(&self, range: &KeyRange, limit: usize) -> Result<Vec<wire::Row>, AdminError> {
        let store = &self.metadata.replica()?.store;
        let rows = store.first_rows(range, limit, ROWS_MAX_BYTES).map_err(MetaError::from)?;
        Ok(rows
            .into_iter()
            .filter(|(key, _)| !is_sealed(key))
            .map(|(key, version)| wire::Row {
                key: Key::to_bytes(&key),
                value: version.value.unwrap_or_default(),
                stamp: version.stamp.0,
                ..Default::default()
            })
            .collect())
    }
}

fn is_token(key: &Bytes) -> bool {
    let key = Key::from_internal(key.clone()).ok();
    matches!(key.as_ref().and_then(SystemKey::parse), Some(SystemKey::Token(_)))
}
