//! Decides which requests go into the audit log ([`crate::features::audit`]), and how each is described.
//!
//! A description contains only the names of users, roles, nodes, shards, settings and classes, and no other
//! content of the request.

use bytes::Bytes;
use nodenomad_model::id::{MigrationId, NodeId, PlanId, ShardId};
use nodenomad_model::jobs::data_job::JobClaim;
use nodenomad_model::jobs::named_feed::FEEDS_SINCE;
use nodenomad_model::metadata::class::{Class, PREFIX_MAX_BYTES};
use nodenomad_model::reason::UNKNOWN_REQUEST;
use nodenomad_model::wire::CredentialRecord;
use nodenomad_net::transport::{Connection, Peer};
use nodenomad_net::wire::{
    AccessRequest, AdminRequest, AuthorityRequestKind, BackupRequest, ClassChange, ConfigSet, Failure,
    FailureCode, Handover, JoinReply, JoinRequest, MigrationBegin, MigrationRequest, MigrationRequestKind,
    NodeRequest, NodeRequestKind, SchemaRequest, UpgradeRequestKind, access_request, admin_request,
    backup_request, credential_revoke::Whose, debug_request, feed_request, reply, request, schema_request,
    view_request,
};
use nodenomad_schema::Schema;
use prost::Message;

use super::permissions::password_change;
use crate::counters::request_metrics::code_name;
use crate::features::audit::{AuditCaller, AuditOutcome, AuditedRequest};
use crate::meta::controller::admin::AdminCaller;
use crate::serve::NodeRequestHandler;
use crate::serve::acknowledgment::concerns_all_members;
use crate::serve::client_request::{ClientCall, ClientRequest};
use crate::serve::failures::{HandlerResult, invalid};
use crate::serve::pending_reply::PendingReply;
use crate::serve::request_rules::AuditRule;

/// An [`AuditRule`] that waits for the result of its request.
enum PendingAudit {
    Envelope,
    Always(AuditedRequest),
    IfDenied(AuditCaller, &'static str),
}

impl NodeRequestHandler {
    /// Checks, serves and audits a request by the rules of its kind ([`crate::serve::request_rules`]).
    pub(crate) async fn serve_audited(
        &self,
        call: ClientCall<'_>,
        request: ClientRequest,
        pending: &mut PendingReply,
    ) -> HandlerResult {
        let caller = || match &request.body {
            request::Body::Admin(AdminRequest { on_behalf_of: Some(user), .. }) => AuditCaller::from(&**user),
            _ => AuditCaller::from_connection(call.from),
        };
        let audit = match request.kind.audit_rule() {
            AuditRule::Envelope => PendingAudit::Envelope,
            AuditRule::Always(what) => {
                PendingAudit::Always(self.audit.begin_request(caller(), what, call.id))
            }
            AuditRule::IfDenied(what) => PendingAudit::IfDenied(caller(), what),
        };
        let result = match self.check_rules(call.from, &request).await {
            Ok(()) => self.handler(call, request, pending).await,
            Err(refusal) => {
                if matches!(audit, PendingAudit::Envelope) {
                    self.audit_denied(&caller(), Some(call.id), &request.body, &refusal);
                }
                Err(refusal)
            }
        };
        match (audit, &result) {
            (PendingAudit::Always(entry), _) => finish_entry(entry, &result),
            (PendingAudit::IfDenied(caller, what), Err(why))
                if why.code() == FailureCode::FailureForbidden =>
            {
                self.audit.record_limited(&caller, what, &refused(why), Some(call.id));
            }
            (PendingAudit::Envelope | PendingAudit::IfDenied(..), _) => {}
        }
        result
    }

    /// Serves an admin request, and audits it if it changes anything. The members get until the deadline to confirm a
    /// change ([`crate::serve::acknowledgment`]).
    pub(crate) async fn serve_admin(
        &self,
        call: ClientCall<'_>,
        mut req: AdminRequest,
        job: Option<JobClaim>,
        restored: Vec<CredentialRecord>,
    ) -> HandlerResult {
        let ClientCall { from, id, deadline, .. } = call;
        let caller =
            req.on_behalf_of.as_deref().map_or_else(|| AuditCaller::from_connection(from), AuditCaller::from);
        if matches!(req.body, Some(admin_request::Body::Feed(_))) {
            self.require_version("feeds", FEEDS_SINCE)?;
        }
        let mut own_permission = None;
        if let Some(admin_request::Body::Access(access)) = &mut req.body
            && let Some(access_request::Body::Why(why)) = &mut access.body
            && why.user.is_empty()
        {
            // A gateway's caller who asks about their own permissions is not the peer of this connection.
            why.user = req.on_behalf_of.as_ref().map(|caller| caller.user.clone()).unwrap_or_default();
            own_permission = Some(why.verb.clone());
        }
        let audit_entry = describe_change(&req)
            .map(|description| self.audit.begin_request(caller.clone(), description, id));
        let needs_confirmation = audit_entry.is_some() && req.body.as_ref().is_some_and(concerns_all_members);
        let mut result = match password_change(&req) {
            Some((set, current)) => self.change_password(from, set, current).await,
            None if req.body.is_none() => Err(invalid(UNKNOWN_REQUEST)),
            None => {
                let caller = AdminCaller { job, restored, ..AdminCaller::from_connection(from) };
                self.admin(&caller, req, deadline).await
            }
        };
        if let Some(entry) = audit_entry {
            finish_entry(entry, &result);
        }
        // A bulk operation checks its permissions first. If one is missing, it sends no request that could be denied.
        if let (Some(verb), Ok(reply::Body::Admin(reply))) = (own_permission, &result)
            && reply.access.as_ref().is_some_and(|access| !access.allowed)
        {
            let denied = AuditOutcome::Refused(code_name(FailureCode::FailureForbidden));
            self.audit.record_limited(
                &caller,
                &format!("check for the permission {verb}"),
                &denied,
                Some(id),
            );
        }
        if needs_confirmation && let Ok(reply::Body::Admin(reply)) = &mut result {
            reply.sentences.extend(self.await_members(deadline).await);
        }
        result
    }

    /// Audits a request that was refused for lack of permission, before it was executed.
    pub(crate) fn audit_denied(
        &self,
        from: &AuditCaller,
        id: Option<u64>,
        req: &request::Body,
        why: &Failure,
    ) {
        if why.code() == FailureCode::FailureForbidden {
            self.audit.record_limited(from, &describe_request(req), &refused(why), id);
        }
    }

    /// Audits a client that has connected with this node's own key. The node's requests to itself use no key.
    pub(crate) fn audit_own_key(&self, from: &dyn Connection) {
        if from.key_hash().is_some() && *from.peer() == Peer::Node(self.reports.node()) {
            let what = "connect with the key in the data directory";
            self.audit.record_limited(&AuditCaller::from_connection(from), what, &AuditOutcome::Done, None);
        }
    }

    /// Audits an attempt to join with a token. An attempt that is told to retry, here or elsewhere, is not
    /// audited yet.
    pub(crate) fn audit_join(&self, from: &dyn Connection, body: Bytes, reply: &JoinReply) {
        if reply.retry {
            return;
        }
        let token = JoinRequest::decode(body).map(|request| request.token_id).unwrap_or_default();
        let (description, outcome) = match reply.refused.is_empty() {
            true => (format!("join as {} with the token {token}", NodeId(reply.node)), AuditOutcome::Done),
            false => (
                format!("join with the token {token}"),
                AuditOutcome::Refused(code_name(FailureCode::FailureForbidden)),
            ),
        };
        self.audit.record_limited(&AuditCaller::from_connection(from), &description, &outcome, None);
    }
}

fn finish_entry(entry: AuditedRequest, result: &HandlerResult) {
    match result {
        Ok(_) => entry.finish(&AuditOutcome::Done),
        Err(failure) if failure.code() == FailureCode::FailureNotLeader => entry.discard(),
        Err(failure) if failure.code() == FailureCode::FailureUnknown => drop(entry),
        Err(failure) => entry.finish(&refused(failure)),
    }
}

fn refused(failure: &Failure) -> AuditOutcome {
    AuditOutcome::Refused(code_name(failure.code()))
}

fn describe_request(req: &request::Body) -> String {
    use request::Body;
    let description = match req {
        Body::Get(_)
        | Body::Range(_)
        | Body::Changes(_)
        | Body::Versions(_)
        | Body::Scan(_)
        | Body::Checksum(_)
        | Body::Fresh(_) => "read keys",
        Body::Sizes(_) => "measure keys or a disk",
        Body::Write(_) => "write keys",
        Body::Outbox(_) => "use the outbox",
        Body::Memory(_) => "read or write keys",
        Body::Tier(_) => "change the storage tier of a shard",
        Body::Commit(_) | Body::Turn(_) => "read and write keys in a transaction",
        Body::Map(_)
        | Body::Status(_)
        | Body::Digest(_)
        | Body::Monitor(_)
        | Body::History(_)
        | Body::Outcome(_) => "read the cluster status",
        Body::Audit(_) => "read the audit log",
        Body::Debug(req) => match req.query {
            Some(debug_request::Query::Clients(_)) => "list the clients",
            Some(debug_request::Query::Disconnect(_)) => "disconnect clients",
            _ => "read the slow-request log or start a CPU profile",
        },
        Body::Admin(req) => {
            return describe_change(req).unwrap_or_else(|| "read the cluster metadata".to_owned());
        }
    };
    description.to_owned()
}

/// Describes the change that an admin request makes. Returns `None` if the request is not audited as a
/// change.
pub(crate) fn describe_change(req: &AdminRequest) -> Option<String> {
    use admin_request::Body;
    Some(match req.body.as_ref()? {
        Body::TokenNew(_) => "create a join token".to_owned(),
        Body::TokenRevoke(token) => format!("revoke the token {}", token.id),
        Body::SecretRotate(_) => "rotate the shared secret".to_owned(),
        Body::ConfigSet(ConfigSet { name, reset: false, .. }) => format!("set {name}"),
        Body::ConfigSet(ConfigSet { name, reset: true, .. }) => format!("reset {name}"),
        Body::ClassChange(change) => describe_class_change(change)?,
        Body::NodeOrder(order) => describe_node_action(*order)?,
        Body::NodeLabel(change) if change.dry_run => return None,
        Body::NodeLabel(change) => format!("change the labels of {}", NodeId(change.node)),
        Body::MigrationBegin(begin) => describe_migration(*begin),
        Body::MigrationOrder(order) => describe_migration_action(*order),
        Body::LeadSet(set) => format!("make {} the leader of {}", NodeId(set.node), ShardId(set.shard)),
        Body::PlanApply(plan) => format!("apply a plan of {} moves", plan.moves.len()),
        Body::PlanStop(stop) => format!("stop {}", PlanId(stop.id)),
        Body::ShardSplit(split) => format!("split {}", ShardId(split.shard)),
        Body::ShardMerge(merge) => format!("merge {} with its right neighbour", ShardId(merge.shard)),
        Body::UpgradeOrder(order) => match order.order() {
            UpgradeRequestKind::UpgradeHold => "hold the cluster's version".to_owned(),
            UpgradeRequestKind::UpgradeFinish => "raise the cluster's version".to_owned(),
            UpgradeRequestKind::UpgradeUnspecified => "send an unspecified upgrade action".to_owned(),
        },
        Body::ScriptFlush(_) => "flush all scripts".to_owned(),
        Body::Schema(req) => describe_schema(req)?,
        Body::Access(req) => describe_access(req)?,
        Body::Backup(req) => describe_backup(req)?,
        Body::Feed(req) => match req.body.as_ref()? {
            feed_request::Body::Create(feed) => format!("create feed {:.64}", feed.name),
            feed_request::Body::Remove(name) => format!("remove feed {name:.64}"),
            feed_request::Body::List(_) => return None,
        },
        Body::View(req) => match req.body.as_ref()? {
            view_request::Body::Create(view) => format!("create view {:.64}", view.name),
            view_request::Body::Drop(view) => format!("drop view {:.64}", view.name),
            view_request::Body::List(_) => return None,
        },
        Body::TokenList(_)
        | Body::DryRun(_)
        | Body::ConfigGet(_)
        | Body::ClassProgress(_)
        | Body::MetaGet(_)
        | Body::MigrationList(_)
        | Body::PlanGet(_)
        | Body::PlacementGet(_)
        | Body::PlanList(_)
        | Body::WhyGet(_)
        // Every gateway user can load a script, and doing so does not affect other users.
        | Body::ScriptLoad(_) => return None,
    })
}

fn describe_class_change(change: &ClassChange) -> Option<String> {
    let prefix = change.prefix[..change.prefix.len().min(PREFIX_MAX_BYTES)].escape_ascii();
    let discard = if change.discard { " and discard its keys" } else { "" };
    (!change.dry_run).then(|| match Class::parse(&change.class, &change.options) {
        Ok(class) => format!("set the class of `{prefix}` to {class}{discard}"),
        Err(_) if change.class.is_empty() => format!("remove the class of `{prefix}`{discard}"),
        Err(_) => format!("set an invalid class for `{prefix}`"),
    })
}

fn describe_schema(req: &SchemaRequest) -> Option<String> {
    match req.body.as_ref()? {
        schema_request::Body::Apply(apply) => {
            let name = Schema::parse(&apply.text)
                .map_or("an invalid schema".to_owned(), |schema| format!("the schema {}", schema.name));
            Some(format!("apply {name}"))
        }
        schema_request::Body::Drop(name) => Some(format!("drop the schema {name}")),
        schema_request::Body::Get(_) | schema_request::Body::Progress(_) => None,
    }
}

fn describe_backup(req: &BackupRequest) -> Option<String> {
    match req.body.as_ref()? {
        backup_request::Body::Schedule(schedule) if schedule.place.is_empty() => {
            Some("disable scheduled backups".to_owned())
        }
        backup_request::Body::Schedule(schedule) => Some(format!("schedule backups to {}", schedule.place)),
        backup_request::Body::Done(done) => Some(format!("record the backup {} in {}", done.id, done.place)),
        backup_request::Body::Restoring(_) => Some("restore a backup of another cluster".to_owned()),
        backup_request::Body::Log(log) if log.place.is_empty() => Some("disable the backup log".to_owned()),
        backup_request::Body::Log(log) => Some(format!("write the backup log to {}", log.place)),
        backup_request::Body::Logged(_)
        | backup_request::Body::Run(_)
        | backup_request::Body::Hold(_)
        | backup_request::Body::EncryptedNodes(_)
        | backup_request::Body::Get(_) => None,
    }
}

fn describe_node_action(req: NodeRequest) -> Option<String> {
    let verb = match req.order() {
        NodeRequestKind::NodeDrain => "drain",
        NodeRequestKind::NodeUndrain => "undrain",
        NodeRequestKind::NodeRemove if req.force => "remove by force",
        NodeRequestKind::NodeRemove => "remove",
        NodeRequestKind::NodeUnspecified => "send an unspecified action for",
    };
    (!req.dry_run).then(|| format!("{verb} {}", NodeId(req.node)))
}

fn describe_migration(req: MigrationBegin) -> String {
    let (shard, to) = (ShardId(req.shard), NodeId(req.to_node));
    match req.from_node {
        0 => format!("move {shard} to {to}"),
        from => format!("move {shard} from {} to {to}", NodeId(from)),
    }
}

fn describe_migration_action(req: MigrationRequest) -> String {
    let verb = match req.order() {
        MigrationRequestKind::OrderPause => "pause",
        MigrationRequestKind::OrderResume => "resume",
        MigrationRequestKind::OrderCancel => "cancel",
        MigrationRequestKind::OrderUndo => "undo",
        MigrationRequestKind::OrderUnspecified => "send an unspecified action for",
    };
    format!("{verb} {}", MigrationId(req.id))
}

fn describe_access(req: &AccessRequest) -> Option<String> {
    use access_request::Body;
    Some(match req.body.as_ref()? {
        Body::Enforce(enforce) if enforce.off => "stop enforcing permissions".to_owned(),
        Body::Enforce(_) => "enforce permissions".to_owned(),
        Body::UserAdd(add) => format!("add the user {}{}", add.name, roles(" with the role", &add.roles)),
        Body::UserRemove(remove) => {
            format!("remove the user {}{}", remove.name, handover(remove.handover.as_ref()))
        }
        Body::UserGrant(grant) => {
            let (granted, revoked) =
                (roles(" grant the role", &grant.add), roles(" revoke the role", &grant.take));
            format!("change the user {}:{granted}{revoked}{}", grant.name, handover(grant.handover.as_ref()))
        }
        Body::RolePut(put) => {
            let name = put.role.as_ref().map(|role| role.name.as_str()).unwrap_or_default();
            format!("set the role {name}{}", handover(put.handover.as_ref()))
        }
        Body::RoleRemove(remove) => format!("remove the role {}", remove.name),
        Body::CertificateIssue(issue) => format!("issue a certificate for {}", issue.user),
        Body::CredentialRevoke(revoke) => match revoke.whose.as_ref()? {
            Whose::User(name) => format!("revoke all credentials of {name}"),
            Whose::Node(node) => format!("revoke the certificate of {}", NodeId(*node)),
            Whose::Id(id) => format!("revoke {id}"),
        },
        Body::UserTokenNew(new) => format!("create a token for {}", new.user),
        Body::PasswordSet(set) => format!("set the password of {}", set.user),
        Body::WorkAssign(assign) => format!("make {:.64} the owner of {:.80}", assign.user, assign.work),
        Body::UserLimit(set) => match (set.requests_per_s, set.duration_ms.div_ceil(1000)) {
            (0, _) => format!("lift the rate limit of {:.64}", set.user),
            (rate, 0) => format!("limit {:.64} to {rate}/s", set.user),
            (rate, seconds) => format!("limit {:.64} to {rate}/s for {seconds} s", set.user),
        },
        Body::LoginEnd(end) => format!("end a login of {:.64}", end.credential),
        Body::Rescue(_) => "obtain an administrator certificate with the key of this node".to_owned(),
        Body::Authority(order) => match order.order() {
            AuthorityRequestKind::AuthorityLook | AuthorityRequestKind::AuthorityGateway => return None,
            AuthorityRequestKind::AuthorityReplace => "replace the certificate authority".to_owned(),
            AuthorityRequestKind::AuthorityForget => "remove the previous certificate authority".to_owned(),
        },
        Body::List(_) | Body::Why(_) => return None,
    })
}

fn handover(handover: Option<&Handover>) -> String {
    match handover.map(|handover| handover.new_owner.as_str()) {
        None => String::new(),
        Some("") => ", and let the affected work stop".to_owned(),
        Some(user) => format!(", and give the affected work to {user:.64}"),
    }
}

fn roles(verb: &str, names: &[String]) -> String {
    names.iter().map(|name| format!("{verb} {name}")).collect::<Vec<_>>().join(",")
}
