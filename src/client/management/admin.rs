//! Status queries and admin requests.
//!
//! Requests for cluster metadata go to the leader of the meta shard, and requests about one member go to that
//! member. An admin request that changes something is not idempotent, because it carries no identity. It is
//! therefore not retried after an attempt that may have arrived, and the result is [`Error::Unknown`]. This
//! module does not interpret the responses.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::version::ClusterVersion;
use nodenomad_net::compile_once;
use nodenomad_net::transport::Address;
use nodenomad_net::wire::{
    AccessRequest, AdminReply, AdminRequest, AuditRequest, AuthorityRequestKind, ConfigGet, ConfigReply,
    DigestReply, DigestRequest, FeedRequest, HistoryReply, HistoryRequest, KeySpace, MapReply, MapRequest,
    MonitorReply, MonitorRequest, NodeEvidence, Reply, RequestOrigin, SchemaRequest, StatusReply,
    StatusRequest, StopEvidence, ViewRequest, WorkerStatus, WorkersRequest, access_request, admin_request,
    feed_request, history_request, reply, request, schema_request, view_request,
};
use tokio::time::Instant;

use crate::error::Error;
use crate::kv::{self, Client};
use crate::map::ClusterMap;
use crate::request::cluster::{Cluster, body_of};
use crate::request::retry::{AttemptError, Retry, RetryKind};
use crate::request::routing::ReplicaChoice;
use crate::request::warnings::Warnings;

/// How long a status request waits for a leader with a quorum before it looks for one without.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(400);
/// How long each voter of the meta shard then has to respond.
const VOTER_TIMEOUT: Duration = Duration::from_millis(700);

const WORKERS: request::Extension = request::Extension::Workers(WorkersRequest {});

/// What a status or monitor reply carries for the extension of its request.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StatusDetails {
    /// The background workers of the nodes in the reply.
    pub workers: Vec<WorkerStatus>,
    /// The observations of the nodes in the reply.
    pub evidence: Vec<NodeEvidence>,
    /// Only in a monitor reply.
    pub key_space: Option<Box<KeySpace>>,
    /// Only if the request has asked for it.
    pub stop_evidence: Option<Box<StopEvidence>>,
}

fn split_details(reply: Reply) -> (Option<reply::Body>, StatusDetails) {
    let Reply { body, workers, evidence, key_space, stop_evidence, .. } = reply;
    (body, StatusDetails { workers, evidence, key_space, stop_evidence })
}

impl Client {
    /// Returns the cached shard map.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.0.map()
    }

    /// The node that last acted as the leader of a shard for this client.
    #[doc(hidden)]
    pub fn known_leader(&self, shard: ShardId) -> Option<NodeId> {
        self.0.leader(shard)
    }

    /// Fetches the shard map from any member. Returns the fetched map or the cached map, whichever is newer.
    pub async fn refresh(&self) -> Result<Arc<ClusterMap>, Error> {
        let deadline = Instant::now() + self.0.timeout;
        self.0.fetch_map(0, None, deadline).await.map_err(Error::Unreachable)?;
        Ok(self.map())
    }

    /// Fetches the current shard map from the meta leader. The map is at least as new as this call.
    pub async fn newest_map(&self) -> Result<Arc<ClusterMap>, Error> {
        let (node, map) = self.map_of_meta_leader().await?;
        self.0.install_map(node, map).map_err(Error::Unreachable)?;
        Ok(self.map())
    }

    /// The current cluster version. Needs no permission.
    pub async fn cluster_version(&self) -> Result<ClusterVersion, Error> {
        let (_, map) = self.map_of_meta_leader().await?;
        Ok(ClusterVersion(map.cluster_version))
    }

    /// Whether the cluster has reached a version.
    #[doc(hidden)]
    pub async fn has_version(&self, since: ClusterVersion) -> Result<bool, Error> {
        // The cluster version never decreases, so only an older one needs a request.
        Ok(self.map().cluster_version >= since.0 || self.cluster_version().await? >= since)
    }

    /// Returns all members and their addresses, ordered by node ID.
    pub fn members(&self) -> Vec<(NodeId, Address)> {
        self.map().members().map(|(node, member)| (node, member.address.clone())).collect()
    }

    /// Names the region in which this client and its clones run, as in `nomad serve --region`. The cluster moves the
    /// leader of a shard to the region that sends most of its requests. A name that no member has is ignored.
    pub fn set_region(&self, region: &str) {
        self.0.origin.store(Some(Arc::new(RequestOrigin { region: region.to_owned() })));
    }

    /// Returns the last known leader of a shard.
    pub fn leader(&self, shard: ShardId) -> Option<NodeId> {
        self.0.leader(shard)
    }

    /// Returns the status of all members, as reported to the meta leader. If no majority responds, a leader that has
    /// lost its quorum supplies its last reports within a few seconds.
    #[doc(hidden)]
    pub async fn status(&self) -> Result<StatusReply, Error> {
        let unconfirmed = request::Body::Status(StatusRequest { cluster: true });
        tokio::select! {
            biased;
            confirmed = Box::pin(self.status_with_details()) => confirmed.map(|(status, _)| status),
            Some(reply::Body::Status(status)) = Box::pin(self.ask_minority(unconfirmed)) => Ok(status),
        }
    }

    /// Returns monitoring data for the cluster from the meta leader. Without a quorum, see [`Client::status`].
    #[doc(hidden)]
    pub async fn monitor(&self, request: MonitorRequest) -> Result<MonitorReply, Error> {
        let unconfirmed = request::Body::Monitor(MonitorRequest { databases: true, ..request });
        tokio::select! {
            biased;
            confirmed = Box::pin(self.monitor_with_details(request)) => confirmed.map(|(monitor, _)| monitor),
            Some(reply::Body::Monitor(monitor)) = Box::pin(self.ask_minority(unconfirmed)) => Ok(monitor),
        }
    }

    /// Waits for [`CONFIRMATION_TIMEOUT`], and sends `request` to each voter of the meta shard. Returns the response of
    /// a leader only if no majority has responded, because a majority has or elects a leader with newer reports.
    ///
    /// Only [`Client::status`] and [`Client::monitor`] need this, because they return a leader's reports even
    /// without a quorum. The product's own interfaces show the members' reports instead.
    async fn ask_minority(&self, request: request::Body) -> Option<reply::Body> {
        // A leader without a quorum denies its leadership half of the time, so that another node can be elected.
        loop {
            tokio::time::sleep(CONFIRMATION_TIMEOUT).await;
            let meta = self.map().shard(ShardId::META).cloned()?;
            let voters: Vec<NodeId> = meta.replicas.iter().filter(|it| it.voter).map(|it| it.node).collect();
            let calls = voters.into_iter().map(|node| self.0.call(node, request.clone(), VOTER_TIMEOUT));
            let results = join_all(calls).await;
            let responded =
                results.iter().filter(|it| matches!(it, Ok(_) | Err(AttemptError::Failure(..)))).count();
            if 2 * responded > results.len() {
                return None;
            }
            if let Some(response) = results.into_iter().find_map(Result::ok) {
                return Some(response);
            }
        }
    }

    /// Like [`Client::status`], with the background workers and the observations of all members. It needs a quorum.
    #[doc(hidden)]
    pub async fn status_with_details(&self) -> Result<(StatusReply, StatusDetails), Error> {
        let (node, reply) =
            self.call_with_workers(request::Body::Status(StatusRequest { cluster: true })).await?;
        match split_details(reply) {
            (Some(reply::Body::Status(status)), details) => Ok((status, details)),
            _ => Err(kv::unexpected_response(node)),
        }
    }

    /// Like [`Client::status_with_details`], for [`Client::monitor`].
    #[doc(hidden)]
    pub async fn monitor_with_details(
        &self,
        request: MonitorRequest,
    ) -> Result<(MonitorReply, StatusDetails), Error> {
        let request = request::Body::Monitor(MonitorRequest { databases: true, ..request });
        let (node, reply) = self.call_with_workers(request).await?;
        match split_details(reply) {
            (Some(reply::Body::Monitor(monitor)), details) => Ok((monitor, details)),
            _ => Err(kv::unexpected_response(node)),
        }
    }

    async fn call_with_workers(&self, request: request::Body) -> Result<(NodeId, Reply), Error> {
        self.0.with_extension(Some(WORKERS)).exchange_with_meta_leader(RetryKind::Read, request).await
    }

    /// Returns the status that one member reports for itself.
    #[doc(hidden)]
    pub async fn node_status(&self, node: NodeId) -> Result<StatusReply, Error> {
        let mut retry = Retry::new(RetryKind::Read, self.0.timeout);
        let request = request::Body::Status(StatusRequest { cluster: false });
        match self.0.call_member(&mut retry, node, request).await? {
            reply::Body::Status(status) => Ok(status),
            _ => Err(kv::unexpected_response(node)),
        }
    }

    /// Like [`Client::node_status`], with the member's background workers and observations.
    #[doc(hidden)]
    pub async fn node_status_with_details(
        &self,
        node: NodeId,
    ) -> Result<(StatusReply, StatusDetails), Error> {
        self.node_status_with(node, WORKERS).await
    }

    /// Like [`Client::node_status`], with the member's response to `extension`.
    #[doc(hidden)]
    pub async fn node_status_with(
        &self,
        node: NodeId,
        extension: request::Extension,
    ) -> Result<(StatusReply, StatusDetails), Error> {
        let mut retry = Retry::new(RetryKind::Read, self.0.timeout);
        let request = request::Body::Status(StatusRequest { cluster: false });
        let reply =
            self.0.with_extension(Some(extension)).exchange_with_member(&mut retry, node, request).await?;
        match split_details(reply) {
            (Some(reply::Body::Status(status)), details) => Ok((status, details)),
            _ => Err(kv::unexpected_response(node)),
        }
    }

    /// Returns the last `limit` lines of one member's audit log, oldest first. Each line is a JSON object.
    #[doc(hidden)]
    pub async fn audit(&self, node: NodeId, limit: u32) -> Result<Vec<String>, Error> {
        let mut retry = Retry::new(RetryKind::Read, self.0.timeout);
        match self.0.call_member(&mut retry, node, request::Body::Audit(AuditRequest { limit })).await? {
            reply::Body::Audit(response) => Ok(response.lines),
            _ => Err(kv::unexpected_response(node)),
        }
    }

    /// Reads one member's load history or timeline. Needs no quorum, and gives up after `timeout`.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the member's release keeps no history.
    #[doc(hidden)]
    pub async fn node_history(
        &self,
        node: NodeId,
        query: history_request::Query,
        timeout: Duration,
    ) -> Result<HistoryReply, Error> {
        let mut retry = Retry::new(RetryKind::Read, timeout);
        let request = request::Body::History(HistoryRequest { query: Some(query) });
        match self.0.call_member(&mut retry, node, request).await? {
            reply::Body::History(history) => Ok(history),
            _ => Err(kv::unexpected_response(node)),
        }
    }

    /// Returns all settings with the timestamps of their last changes, and the history of changes.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the release of the meta leader keeps no history.
    #[doc(hidden)]
    pub async fn config(&self) -> Result<ConfigReply, Error> {
        let reply = self.admin(admin_request::Body::ConfigGet(ConfigGet {})).await?;
        Ok(*reply.config.unwrap_or_default())
    }

    /// The content digest of a member's replica of a shard.
    #[doc(hidden)]
    pub async fn digest(&self, node: NodeId, shard: ShardId) -> Result<DigestReply, Error> {
        // The member reads the whole replica, and an early retry would only compete with that scan.
        let mut retry = Retry::new(RetryKind::Read, self.0.timeout).with_long_attempts()?;
        let request = request::Body::Digest(DigestRequest { shard: shard.0 });
        match self.0.call_member(&mut retry, node, request).await? {
            reply::Body::Digest(digest) => Ok(digest),
            _ => Err(kv::unexpected_response(node)),
        }
    }

    /// Returns a clone of this client, and the warnings of the admin changes that the clone makes.
    #[doc(hidden)]
    pub fn collecting_warnings(&self) -> (Client, Warnings) {
        let warnings = Warnings::default();
        (Client(Arc::new(self.0.with_warnings(warnings.clone())), self.1), warnings)
    }

    /// Sends an admin request to the meta leader, to change or read cluster metadata.
    ///
    /// A change of users, roles, credentials, settings, classes, schemas or views returns once all members obey it. If
    /// a member does not confirm that within two seconds, the change succeeds with a warning in
    /// [`AdminReply::sentences`].
    #[doc(hidden)]
    pub async fn admin(&self, body: admin_request::Body) -> Result<AdminReply, Error> {
        let is_read_only = |access: &AccessRequest| match &access.body {
            Some(access_request::Body::Authority(access)) => {
                matches!(
                    access.order(),
                    AuthorityRequestKind::AuthorityLook | AuthorityRequestKind::AuthorityGateway
                )
            }
            body => matches!(body, Some(access_request::Body::List(_) | access_request::Body::Why(_))),
        };
        let nature = match &body {
            admin_request::Body::Access(access) if is_read_only(access) => RetryKind::Read,
            admin_request::Body::ClassChange(change) if change.dry_run => RetryKind::Read,
            admin_request::Body::TokenList(_)
            | admin_request::Body::DryRun(_)
            | admin_request::Body::ConfigGet(_)
            | admin_request::Body::ClassProgress(_)
            | admin_request::Body::MetaGet(_)
            | admin_request::Body::MigrationList(_)
            | admin_request::Body::PlanGet(_)
            | admin_request::Body::PlacementGet(_)
            | admin_request::Body::PlanList(_)
            | admin_request::Body::WhyGet(_) => RetryKind::Read,
            admin_request::Body::Schema(SchemaRequest { body: Some(schema_request::Body::Get(_)) }) => {
                RetryKind::Read
            }
            // A change of a schema, a view or a feed is idempotent, but a timeout leaves its outcome unknown.
            admin_request::Body::Schema(_) => RetryKind::Write,
            admin_request::Body::View(ViewRequest {
                body: Some(view_request::Body::Create(_) | view_request::Body::Drop(_)),
            }) => RetryKind::Write,
            admin_request::Body::Feed(FeedRequest {
                body: Some(feed_request::Body::Create(_) | feed_request::Body::Remove(_)),
            }) => RetryKind::Write,
            // These requests are idempotent.
            admin_request::Body::Backup(_)
            | admin_request::Body::View(_)
            | admin_request::Body::Feed(_)
            | admin_request::Body::SecretRotate(_)
            | admin_request::Body::ScriptLoad(_)
            | admin_request::Body::ScriptFlush(_) => RetryKind::Read,
            admin_request::Body::TokenNew(_)
            | admin_request::Body::TokenRevoke(_)
            | admin_request::Body::ConfigSet(_)
            | admin_request::Body::ClassChange(_)
            | admin_request::Body::NodeOrder(_)
            | admin_request::Body::NodeLabel(_)
            | admin_request::Body::MigrationBegin(_)
            | admin_request::Body::MigrationOrder(_)
            | admin_request::Body::PlanApply(_)
            | admin_request::Body::PlanStop(_)
            | admin_request::Body::ShardSplit(_)
            | admin_request::Body::ShardMerge(_)
            | admin_request::Body::LeadSet(_)
            | admin_request::Body::UpgradeOrder(_)
            | admin_request::Body::Access(_) => RetryKind::Once,
        };
        if nature == RetryKind::Once {
            // A request that was sent to a paused former leader cannot be retried. A read can be, so read
            // first to find the leader.
            self.newest_map().await?;
        }
        let on_behalf_of = self.0.on_behalf_of().map(Box::new);
        let request = request::Body::Admin(AdminRequest { body: Some(body), on_behalf_of });
        let (node, body) = self.0.call_meta_leader(nature, request).await?;
        match body {
            reply::Body::Admin(response) => {
                if let Some(warnings) = self.0.warnings.as_ref().filter(|_| nature != RetryKind::Read) {
                    warnings.extend(&response.sentences);
                }
                Ok(response)
            }
            _ if nature == RetryKind::Read => Err(kv::unexpected_response(node)),
            _ => Err(Error::Unknown(kv::unexpected_response(node).cause().clone())),
        }
    }

    #[compile_once]
    pub(crate) async fn map_of_meta_leader(&self) -> Result<(NodeId, MapReply), Error> {
        let request = request::Body::Map(MapRequest { newest: true, databases: true, hidden_keys: true });
        let (node, body) = self.0.call_meta_leader(RetryKind::Read, request).await?;
        match body {
            reply::Body::Map(map) => Ok((node, map)),
            _ => Err(kv::unexpected_response(node)),
        }
    }
}

impl Cluster {
    #[compile_once]
    pub(crate) async fn call_meta_leader(
        &self,
        nature: RetryKind,
        request: request::Body,
    ) -> Result<(NodeId, reply::Body), Error> {
        let (node, reply) = self.exchange_with_meta_leader(nature, request).await?;
        Ok((node, body_of(reply)))
    }

    /// Like [`Cluster::call_meta_leader`], but returns the whole reply.
    pub(crate) async fn exchange_with_meta_leader(
        &self,
        nature: RetryKind,
        request: request::Body,
    ) -> Result<(NodeId, Reply), Error> {
        let mut retry = Retry::new(nature, self.timeout);
        let find = |map: &ClusterMap| map.shard(ShardId::META).cloned();
        let (node, _, reply) =
            self.exchange_with_shard(&mut retry, ReplicaChoice::Leader, find, |_| request.clone()).await?;
        Ok((node, reply))
    }
}
