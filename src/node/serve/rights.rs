//! Who may ask: judged once, at the node that was asked, before anything is proposed, by its own copy of the
//! cluster's records.
//!
//! The caller is whom the connection has proved: a member, a user by name, or nobody. It goes with each request
//! to here. What kind of caller may make which kind of call is settled before ([`nodenomad_net::kind`]). A member
//! may ask for everything: it holds everything. Of a user's request, [`needs`] says which rights it takes, and
//! [`nodenomad_model::access`] whether he has them.

use nodenomad_model::access::{Directory, Rights, Verb};
use nodenomad_model::key::Key;
use nodenomad_model::map::NodeState;
use nodenomad_model::membership;
use nodenomad_model::wire::{Operation, Transaction, operation, reliance};
use nodenomad_net::transport::Peer;
use nodenomad_net::wire::{
    AdminRequest, AuthorityOrderKind, Failure, FailureCode, PasswordSet, Secret, access_request,
    admin_request, backup_request, request,
};

use super::Requests;
use super::failures::failure;

/// A right that a request takes. Keys are in their stored form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need<'a> {
    Cluster(Verb),
    Key(Verb, &'a [u8]),
    /// From the first to the second, which is not meant; if that is empty, to the last key there is.
    Range(Verb, &'a [u8], &'a [u8]),
}

impl Requests {
    /// Whether a client's request may be served.
    pub(super) fn may_ask(&self, caller: &Peer, body: &request::Body) -> Result<(), Failure> {
        if self.greetings.is_expelled() {
            // Whoever asks goes elsewhere.
            return Err(failure(FailureCode::FailureNotLeader, "this node may not take part any more"));
        }
        if let Some(reason) = self.outdated.get() {
            return Err(failure(FailureCode::FailureNotLeader, reason));
        }
        match caller {
            Peer::Node(_) if self.has_left(caller) => {
                Err(failure(FailureCode::FailureForbidden, format!("{caller} was removed from the cluster")))
            }
            Peer::Node(_) | Peer::Stranger => Ok(()),
            Peer::Client(name) => self.may_user_ask(name, body),
        }
    }

    fn may_user_ask(&self, name: &str, body: &request::Body) -> Result<(), Failure> {
        // The current password takes the place of the permission. `Requests::order` verifies it.
        if let request::Body::Admin(order) = body
            && password_change(order).is_some_and(|(set, _)| set.user == name)
        {
            return Ok(());
        }
        let access = &self.view.now().access;
        needs(body, &mut |need| match is_permitted(access, Some(name), need) {
            true => Ok(()),
            false => Err(failure(FailureCode::FailureForbidden, need.refused(name))),
        })
    }

    /// True of a node that was a member, and whose replicas nobody counts on any more. Its certificate is as
    /// good as ever.
    pub(super) fn is_gone(&self, caller: &Peer) -> bool {
        matches!(caller, Peer::Node(node) if membership::is_gone(&self.view.now().map, *node))
    }

    fn has_left(&self, caller: &Peer) -> bool {
        let Peer::Node(node) = caller else { return false };
        self.view.now().map.node(*node).is_some_and(|node| node.state == NodeState::Left)
    }
}

/// A request to set a password that carries the current one, and that password.
pub(super) fn password_change(order: &AdminRequest) -> Option<(&PasswordSet, &Secret)> {
    let Some(admin_request::Body::Access(access)) = &order.body else { return None };
    let Some(access_request::Body::PasswordSet(set)) = &access.body else { return None };
    Some((set, set.current.as_ref()?))
}

/// Whether a user has a permission, or permissions are not enforced.
pub(super) fn is_permitted(access: &Directory, user: Option<&str>, need: Need<'_>) -> bool {
    !access.is_enforced()
        || user.and_then(|name| access.user(name)).is_some_and(|user| need.is_in(&user.rights))
}

impl<'a> Need<'a> {
    /// For a permission to read keys, the permission to write them.
    pub(super) fn as_write(self) -> Option<Need<'a>> {
        match self {
            Need::Key(Verb::Read, key) => Some(Need::Key(Verb::Write, key)),
            Need::Range(Verb::Read, start, end) => Some(Need::Range(Verb::Write, start, end)),
            _ => None,
        }
    }

    pub fn is_in(self, rights: &Rights) -> bool {
        match self {
            Need::Cluster(verb) => rights.allows(verb),
            Need::Key(verb, key) => rights.allows_key(verb, key),
            Need::Range(verb, start, end) => rights.allows_range(verb, start, end),
        }
    }

    /// What somebody is told who lacks it.
    pub(super) fn refused(self, name: &str) -> String {
        // Without the byte of the keyspace.
        let named = |key: &[u8]| key.get(1..).unwrap_or_default().escape_ascii().to_string();
        let (verb, what) = match self {
            Need::Cluster(verb) => (verb, String::new()),
            Need::Range(verb, start, b"") if start == Key::FIRST_USER.as_bytes() => {
                (verb, " all keys".to_owned())
            }
            Need::Key(verb, key) => (verb, format!(" {}", named(key))),
            Need::Range(verb, start, b"") => (verb, format!(" the keys from `{}` on", named(start))),
            Need::Range(verb, start, end) => {
                (verb, format!(" the keys from `{}` to `{}`", named(start), named(end)))
            }
        };
        format!("{name} may not {verb}{what}")
    }
}

/// Asked for each right that a request takes; an error ends it.
pub(super) type Each<'a> = dyn FnMut(Need<'_>) -> Result<(), Failure> + 'a;

/// Tells which rights a request takes. What has no keys and says nothing of the cluster but where to ask takes
/// none.
pub fn needs(body: &request::Body, each: &mut Each<'_>) -> Result<(), Failure> {
    use request::Body;
    match body {
        Body::Get(get) => {
            reads(&get.key, each)?;
            get.more.iter().try_for_each(|key| reads(key, each))
        }
        Body::Range(range) => reads_range(&range.start, &range.end, each),
        Body::Changes(asked) => reads_range(&asked.start, &asked.end, each),
        Body::Versions(asked) => reads_range(&asked.start, &asked.end, each),
        Body::Checksum(asked) => reads_range(&asked.start, &asked.end, each),
        Body::Write(write) => {
            let operations = write.write.iter().flat_map(|write| &write.operations);
            changes(operations, each)
        }
        Body::Commit(commit) => commit.transaction.as_ref().map_or(Ok(()), |whole| transacts(whole, each)),
        Body::Outcome(asked) if asked.why => each(Need::Cluster(Verb::Monitor)),
        Body::Map(_) | Body::Fresh(_) | Body::Outcome(_) => Ok(()),
        Body::Status(_) | Body::Digest(_) | Body::Monitor(_) => each(Need::Cluster(Verb::Monitor)),
        Body::Audit(_) => each(Need::Cluster(Verb::Access)),
        Body::Admin(order) => orders(order, each),
    }
}

fn orders(order: &AdminRequest, each: &mut Each<'_>) -> Result<(), Failure> {
    use admin_request::Body;
    let Some(body) = &order.body else { return Ok(()) };
    let verb = match body {
        // Whoever lets a node in gives it everything.
        Body::TokenNew(_) | Body::TokenRevoke(_) => Verb::Access,
        Body::ConfigSet(_) => Verb::Config,
        Body::NodeOrder(_)
        | Body::MigrationBegin(_)
        | Body::MigrationOrder(_)
        | Body::LeadSet(_)
        | Body::PlanApply(_)
        | Body::PlanStop(_)
        | Body::ShardSplit(_)
        | Body::ShardMerge(_)
        | Body::UpgradeOrder(_)
        | Body::ScriptLoad(_)
        | Body::ScriptFlush(_) => Verb::Operate,
        Body::TokenList(_)
        | Body::MetaGet(_)
        | Body::MigrationList(_)
        | Body::PlanGet(_)
        | Body::PlanList(_)
        | Body::WhyGet(_) => Verb::Monitor,
        Body::Backup(asked) => match &asked.body {
            None => return Ok(()),
            Some(backup_request::Body::Get(_)) => Verb::Monitor,
            Some(
                backup_request::Body::Schedule(_)
                | backup_request::Body::Log(_)
                | backup_request::Body::Logged(_),
            ) => Verb::Config,
            // Whoever may copy all keys.
            Some(backup_request::Body::Hold(_) | backup_request::Body::Done(_)) => {
                return each(Need::Range(Verb::Read, Key::FIRST_USER.as_bytes(), b""));
            }
        },
        Body::Access(asked) => match &asked.body {
            None => return Ok(()),
            // About whoever asks: he finds that out anyway.
            Some(access_request::Body::Why(why)) if why.user.is_empty() => return Ok(()),
            // Every TLS handshake with a gateway shows this certificate's name and key.
            Some(access_request::Body::Authority(order))
                if order.order() == AuthorityOrderKind::AuthorityGateway =>
            {
                return Ok(());
            }
            Some(
                access_request::Body::Why(_)
                | access_request::Body::List(_)
                | access_request::Body::Enforce(_)
                | access_request::Body::UserAdd(_)
                | access_request::Body::UserRemove(_)
                | access_request::Body::UserGrant(_)
                | access_request::Body::RolePut(_)
                | access_request::Body::RoleRemove(_)
                | access_request::Body::CertificateIssue(_)
                | access_request::Body::CredentialRevoke(_)
                | access_request::Body::UserTokenNew(_)
                | access_request::Body::PasswordSet(_)
                | access_request::Body::Rescue(_)
                | access_request::Body::Authority(_),
            ) => Verb::Access,
        },
    };
    each(Need::Cluster(verb))
}

fn transacts(whole: &Transaction, each: &mut Each<'_>) -> Result<(), Failure> {
    // That something has changed is told, too.
    for relied in &whole.relies_on {
        match &relied.what {
            Some(reliance::What::Key(key)) => reads(key, each)?,
            Some(reliance::What::Span(span)) => reads_range(&span.start, &span.end, each)?,
            None => {}
        }
    }
    changes([&whole.conditions, &whole.then, &whole.otherwise].into_iter().flatten(), each)
}

fn changes<'a>(
    operations: impl IntoIterator<Item = &'a Operation>,
    each: &mut Each<'_>,
) -> Result<(), Failure> {
    for operation in operations {
        let key = &operation.key;
        let (writes, tells) = match &operation.change {
            Some(operation::Change::Put(_) | operation::Change::Delete(_)) => (true, false),
            // The answer has the sum.
            Some(operation::Change::Increment(_)) => (true, true),
            Some(operation::Change::Check(_) | operation::Change::Get(_)) | None => (false, true),
        };
        if writes {
            each(Need::Key(Verb::Write, key))?;
        }
        // Where a condition does not hold, the answer has what is there.
        if tells || operation.condition.is_some() {
            reads(key, each)?;
        }
    }
    Ok(())
}

fn reads(key: &[u8], each: &mut Each<'_>) -> Result<(), Failure> {
    match key < Key::FIRST_USER.as_bytes() {
        true => each(Need::Cluster(Verb::Monitor)),
        false => each(Need::Key(Verb::Read, key)),
    }
}

fn reads_range(start: &[u8], end: &[u8], each: &mut Each<'_>) -> Result<(), Failure> {
    let users = Key::FIRST_USER;
    let users = users.as_bytes();
    if start < users {
        each(Need::Cluster(Verb::Monitor))?;
    }
    match end.is_empty() || end > users {
        true => each(Need::Range(Verb::Read, start.max(users), end)),
        false => Ok(()),
    }
}

#[cfg(test)]
#[path = "rights/tests.rs"]
mod tests;
