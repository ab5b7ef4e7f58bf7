//! What goes into the audit log ([`crate::audit`]) of what others ask, and in which words.
//!
//! Promises: of a request there are the names of users, roles, nodes, shards and settings, and nothing else.

use bytes::Bytes;
use prost::Message;

use crate::audit::{Asker, Outcome};
use crate::meta::controller::admin::Caller;
use crate::request_counts::code_name;
use nodenomad_model::id::{MigrationId, NodeId, PlanId, ShardId};
use nodenomad_net::transport::Connection;
use nodenomad_net::wire::{
    AccessRequest, AdminRequest, AuthorityOrderKind, BackupRequest, ConfigSet, Failure, FailureCode,
    JoinReply, JoinRequest, MigrationBegin, MigrationOrder, MigrationOrderKind, NodeOrder, NodeOrderKind,
    UpgradeOrderKind, access_request, admin_request, backup_request, credential_revoke::Whose, request,
};

use super::Requests;
use super::failures::Answered;
use super::rights::password_change;

impl Requests {
    /// Carries out an order, or answers a question about the cluster.
    pub(super) async fn order(&self, from: &dyn Connection, id: u64, asked: AdminRequest) -> Answered {
        let order = order(&asked).map(|what| self.audit.ordered(Asker::of(from), what, id));
        let answered = match password_change(&asked) {
            Some((set, current)) => self.change_password(from, set, current).await,
            None => self.admin(&Caller::of(from), asked).await,
        };
        match (order, &answered) {
            (None, _) => {}
            (Some(order), Ok(_)) => order.end(&Outcome::Done),
            (Some(order), Err(failure)) if failure.code() == FailureCode::FailureNotLeader => order.forget(),
            (Some(order), Err(failure)) if failure.code() == FailureCode::FailureUnknown => drop(order),
            (Some(order), Err(failure)) => order.end(&refused(failure)),
        }
        answered
    }

    /// A request was refused before anything was done for it.
    pub(super) fn note_refusal(&self, from: &Asker, id: Option<u64>, asked: &request::Body, why: &Failure) {
        if why.code() == FailureCode::FailureForbidden {
            self.audit.note(from, &words(asked), &refused(why), id);
        }
    }

    /// Somebody has come with a token to join. Whoever is told to try again, here or elsewhere, has not yet.
    pub(super) fn note_join(&self, from: &dyn Connection, body: Bytes, reply: &JoinReply) {
        if reply.retry {
            return;
        }
        let token = JoinRequest::decode(body).map(|request| request.token_id).unwrap_or_default();
        let (what, outcome) = match reply.refused.is_empty() {
            true => (format!("join as {} with the token {token}", NodeId(reply.node)), Outcome::Done),
            false => (
                format!("join with the token {token}"),
                Outcome::Refused(code_name(FailureCode::FailureForbidden)),
            ),
        };
        self.audit.note(&Asker::of(from), &what, &outcome, None);
    }
}

fn refused(failure: &Failure) -> Outcome {
    Outcome::Refused(code_name(failure.code()))
}

fn words(asked: &request::Body) -> String {
    use request::Body;
    let words = match asked {
        Body::Get(_)
        | Body::Range(_)
        | Body::Changes(_)
        | Body::Versions(_)
        | Body::Checksum(_)
        | Body::Fresh(_) => "read keys",
        Body::Write(_) => "write keys",
        Body::Commit(_) => "read and write keys in a transaction",
        Body::Map(_) | Body::Status(_) | Body::Digest(_) | Body::Monitor(_) | Body::Outcome(_) => {
            "see how the cluster is"
        }
        Body::Audit(_) => "read the audit log",
        Body::Admin(asked) => return order(asked).unwrap_or_else(|| "read the cluster's records".to_owned()),
    };
    words.to_owned()
}

/// What is to be changed; `None` if nothing is.
pub(super) fn order(asked: &AdminRequest) -> Option<String> {
    use admin_request::Body;
    Some(match asked.body.as_ref()? {
        Body::TokenNew(_) => "make a token to join with".to_owned(),
        Body::TokenRevoke(token) => format!("revoke the token {}", token.id),
        Body::ConfigSet(ConfigSet { name, reset: false, .. }) => format!("set {name}"),
        Body::ConfigSet(ConfigSet { name, reset: true, .. }) => format!("reset {name}"),
        Body::NodeOrder(order) => node_order(*order)?,
        Body::MigrationBegin(begin) => move_shard(*begin),
        Body::MigrationOrder(order) => migration_order(*order),
        Body::LeadSet(set) => format!("have {} lead {}", NodeId(set.node), ShardId(set.shard)),
        Body::PlanApply(plan) => format!("make the {} moves of a plan", plan.moves.len()),
        Body::PlanStop(stop) => format!("stop {}", PlanId(stop.id)),
        Body::ShardSplit(split) => format!("split {}", ShardId(split.shard)),
        Body::ShardMerge(merge) => format!("merge {} with its right neighbour", ShardId(merge.shard)),
        Body::UpgradeOrder(order) => match order.order() {
            UpgradeOrderKind::UpgradeHold => "hold the cluster's version".to_owned(),
            UpgradeOrderKind::UpgradeFinish => "raise the cluster's version".to_owned(),
            UpgradeOrderKind::UpgradeUnspecified => "do nothing about the cluster's version".to_owned(),
        },
        Body::ScriptFlush(_) => "forget all scripts".to_owned(),
        Body::Access(asked) => access(asked)?,
        Body::Backup(asked) => backup(asked)?,
        Body::TokenList(_)
        | Body::MetaGet(_)
        | Body::MigrationList(_)
        | Body::PlanGet(_)
        | Body::PlanList(_)
        | Body::WhyGet(_)
        // Anybody may, and it changes nothing for others.
        | Body::ScriptLoad(_) => return None,
    })
}

fn backup(asked: &BackupRequest) -> Option<String> {
    match asked.body.as_ref()? {
        backup_request::Body::Schedule(schedule) if schedule.place.is_empty() => {
            Some("make no backups by itself any more".to_owned())
        }
        backup_request::Body::Schedule(schedule) => Some(format!("make backups in {}", schedule.place)),
        backup_request::Body::Done(done) => Some(format!("note the backup {} in {}", done.id, done.place)),
        backup_request::Body::Log(log) if log.place.is_empty() => Some("log no changes any more".to_owned()),
        backup_request::Body::Log(log) => Some(format!("log every change in {}", log.place)),
        backup_request::Body::Logged(_) | backup_request::Body::Hold(_) | backup_request::Body::Get(_) => {
            None
        }
    }
}

fn node_order(asked: NodeOrder) -> Option<String> {
    let verb = match asked.order() {
        NodeOrderKind::NodeDrain => "drain",
        NodeOrderKind::NodeUndrain => "undrain",
        NodeOrderKind::NodeRemove if asked.force => "remove by force",
        NodeOrderKind::NodeRemove => "remove",
        NodeOrderKind::NodeUnspecified => "do nothing to",
    };
    (!asked.dry_run).then(|| format!("{verb} {}", NodeId(asked.node)))
}

fn move_shard(asked: MigrationBegin) -> String {
    let (shard, to) = (ShardId(asked.shard), NodeId(asked.to_node));
    match asked.from_node {
        0 => format!("move {shard} to {to}"),
        from => format!("move {shard} from {} to {to}", NodeId(from)),
    }
}

fn migration_order(asked: MigrationOrder) -> String {
    let verb = match asked.order() {
        MigrationOrderKind::OrderPause => "pause",
        MigrationOrderKind::OrderResume => "resume",
        MigrationOrderKind::OrderCancel => "cancel",
        MigrationOrderKind::OrderUndo => "undo",
        MigrationOrderKind::OrderUnspecified => "do nothing to",
    };
    format!("{verb} {}", MigrationId(asked.id))
}

fn access(asked: &AccessRequest) -> Option<String> {
    use access_request::Body;
    Some(match asked.body.as_ref()? {
        Body::Enforce(enforce) if enforce.off => "stop enforcing rights".to_owned(),
        Body::Enforce(_) => "enforce rights".to_owned(),
        Body::UserAdd(add) => format!("add the user {}{}", add.name, roles(" with the role", &add.roles)),
        Body::UserRemove(remove) => format!("remove the user {}", remove.name),
        Body::UserGrant(grant) => {
            let (given, taken) = (roles(" give the role", &grant.add), roles(" take the role", &grant.take));
            format!("change the user {}:{given}{taken}", grant.name)
        }
        Body::RolePut(put) => {
            format!("set the role {}", put.role.as_ref().map(|role| role.name.as_str()).unwrap_or_default())
        }
        Body::RoleRemove(remove) => format!("remove the role {}", remove.name),
        Body::CertificateIssue(issue) => format!("issue a certificate for {}", issue.user),
        Body::CredentialRevoke(revoke) => match revoke.whose.as_ref()? {
            Whose::User(name) => format!("revoke all that {name} is known by"),
            Whose::Node(node) => format!("revoke the certificate of {}", NodeId(*node)),
            Whose::Id(id) => format!("revoke {id}"),
        },
        Body::UserTokenNew(new) => format!("make a token for {}", new.user),
        Body::PasswordSet(set) => format!("set the password of {}", set.user),
        Body::Rescue(_) => "get a certificate that may do everything, by the key of this node".to_owned(),
        Body::Authority(order) => match order.order() {
            AuthorityOrderKind::AuthorityLook | AuthorityOrderKind::AuthorityGateway => return None,
            AuthorityOrderKind::AuthorityReplace => "replace the certificate authority".to_owned(),
            AuthorityOrderKind::AuthorityForget => "forget the certificate authority before".to_owned(),
        },
        Body::List(_) | Body::Why(_) => return None,
    })
}

fn roles(verb: &str, names: &[String]) -> String {
    names.iter().map(|name| format!("{verb} {name}")).collect::<Vec<_>>().join(",")
}
