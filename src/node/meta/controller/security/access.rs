//! Role-based access control: admin requests for users, roles and permission enforcement. The rules are in
//! [`nodenomad_model::metadata::access`].
//!
//! Every change that can remove a permission also rewrites one shared record, so two such changes always
//! conflict. Otherwise, two concurrent changes could together leave no user who is allowed to manage
//! permissions.

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::{NodeId, format_nodes};
use nodenomad_model::jobs::work_owner::WORK_OWNERS_SINCE;
use nodenomad_model::metadata::access::directory::{CredentialOwner, first_user, password_id, redact};
use nodenomad_model::metadata::access::rate_limit::USER_LIMITS_SINCE;
use nodenomad_model::metadata::access::{
    AccessError, Directory, ROLES_OF_USER_MAX, Verb, check_name, check_role,
};
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::metadata::system::{SystemKey, is_name};
use nodenomad_model::reason::UNKNOWN_REQUEST;
use nodenomad_model::version::ClusterVersion;
use nodenomad_model::wire::{AccessRecord, CredentialKind, CredentialRecord, UserLimit, UserRecord};
use nodenomad_net::identity::password::PasswordHash;
use nodenomad_net::transport::Peer;
use nodenomad_net::wire::{
    AccessEnforce, AccessReply, AccessRequest, AccessWhy, AdminReply, Handover, RolePut, UserAdd, UserGrant,
    UserLimitSet, UserRemove, WorkAssign, access_request::Body,
};
use prost::Message;

use crate::meta::controller::Controller;
use crate::meta::controller::admin::{AdminCaller, AdminError};
use crate::meta::metadata::{MetaError, MetadataBatch};

/// A credential must remain valid for at least this long (one day, in milliseconds) for its user to count as
/// a remaining administrator.
const ADMIN_CREDENTIAL_MIN_MS: u64 = 24 * 3600 * 1000;

/// A pending change to the access control records, with the directory before and after the change.
pub(crate) struct AccessEdit<'a> {
    controller: &'a Controller,
    change: MetadataBatch,
    pub before: Directory,
    pub after: Directory,
    map: ShardMap,
    /// The timestamp of the record that says whether permissions are enforced.
    read_at: Option<Timestamp>,
    /// A commit makes its checks, and writes nothing.
    pub dry_run: bool,
}

impl AccessEdit<'_> {
    /// Sets a record, whatever its current value is.
    pub fn put(mut self, key: &SystemKey, record: &impl Message) -> Result<Self, MetaError> {
        let value = record.encode_to_vec();
        let read_at = self.controller.metadata.stamp(key)?;
        self.apply(key, Some(&value))?;
        self.change = self.change.put(key, value, read_at);
        Ok(self)
    }

    /// Deletes a record if it exists.
    pub fn delete(mut self, key: &SystemKey) -> Result<Self, MetaError> {
        if let Some(read_at) = self.controller.metadata.stamp(key)? {
            self.apply(key, None)?;
            self.change = self.change.delete(key, read_at);
        }
        Ok(self)
    }

    fn apply(&mut self, key: &SystemKey, value: Option<&[u8]>) -> Result<(), MetaError> {
        self.after.set(key, value).map(drop).map_err(|error| MetaError::Damaged(error.to_string()))
    }

    /// Commits a change that only grants permissions.
    pub async fn commit_grant(self) -> Result<(), AdminError> {
        if self.dry_run {
            return Ok(());
        }
        self.controller.metadata.commit(self.change).await.map(drop).map_err(AdminError::from)
    }

    /// Commits a change that may remove permissions. Fails unless a user who can manage permissions remains.
    pub async fn commit_revocation(self) -> Result<(), AdminError> {
        self.commit_with(None).await
    }

    /// Like [`AccessEdit::commit_revocation`]. Without a `handover`, it also fails if background work would stop.
    async fn commit_with(mut self, handover: Option<&Handover>) -> Result<(), AdminError> {
        let valid_until_ms = self.controller.clock.wall_ms() + ADMIN_CREDENTIAL_MIN_MS;
        if self.after.is_enforced() && !self.after.has_access_admin(valid_until_ms) {
            return Err(AdminError::Forbidden(
                "the change would leave no user who can manage permissions and has a credential that is \
                 valid for at least another day"
                    .to_owned(),
            ));
        }
        self.change = self.controller.hand_over(self.change, (&self.before, &self.after), handover)?;
        self.commit_serially().await
    }

    /// Commits unless another such commit has happened since the edit began, whose changes `before` would lack.
    async fn commit_serially(mut self) -> Result<(), AdminError> {
        let record = AccessRecord { enforced: self.after.is_enforced() };
        self.change = self.change.put(&SystemKey::Access, record.encode_to_vec(), self.read_at);
        self.commit_grant().await
    }
}

impl Controller {
    /// Serves a request about users, roles and credentials.
    pub(crate) async fn access(
        &self,
        request: &AccessRequest,
        caller: &AdminCaller,
        dry_run: bool,
    ) -> Result<AdminReply, AdminError> {
        let body = request.body.as_ref();
        let edit = || self.edit().map(|edit| AccessEdit { dry_run, ..edit });
        let response = match body.ok_or_else(|| AdminError::Invalid(UNKNOWN_REQUEST.to_owned()))? {
            Body::List(_) => Ok(self.access_list()),
            Body::Why(why) => self.access_why(why, caller),
            Body::Enforce(enforce) => self.enforce(*enforce, caller).await,
            Body::UserAdd(add) => self.user_add(edit()?, add, &caller.restored).await,
            Body::UserRemove(remove) => self.user_remove(edit()?, remove).await,
            Body::UserGrant(grant) => self.user_grant(edit()?, grant).await,
            Body::UserLimit(set) => self.user_limit(edit()?, set).await,
            Body::RolePut(put) => self.role_put(edit()?, put).await,
            Body::RoleRemove(remove) => self.role_remove(&remove.name).await,
            Body::CertificateIssue(issue) => self.certificate_issue(issue).await,
            Body::CredentialRevoke(revoke) => self.credential_revoke(edit()?, revoke).await,
            Body::UserTokenNew(new) => self.user_token_new(edit()?, new).await,
            Body::PasswordSet(set) => self.password_set(set).await,
            Body::WorkAssign(assign) => self.work_assign(assign).await,
            Body::LoginEnd(end) => self.login_end(end).await,
            Body::Rescue(request) => self.rescue(request, caller).await,
            Body::Authority(action) => self.authority_order(action.order()).await,
        };
        response.map(|access| AdminReply { access: Some(access), ..AdminReply::default() })
    }

    /// Starts an edit based on the current metadata.
    pub(crate) fn edit(&self) -> Result<AccessEdit<'_>, AdminError> {
        // Read the record before the view, so that the directory is at least as new as the timestamp that the
        // change is conditional on.
        let read_at = self.metadata.stamp(&SystemKey::Access)?;
        let cluster = self.view.current();
        if read_at.is_some_and(|read_at| read_at > cluster.map.version()) {
            return Err(MetaError::Conflict.into());
        }
        let (before, after) = (cluster.access.clone(), cluster.access.clone());
        Ok(AccessEdit {
            controller: self,
            change: MetadataBatch::default(),
            before,
            after,
            map: cluster.map.clone(),
            read_at,
            dry_run: false,
        })
    }

    pub(crate) fn require_version(&self, features: &str, since: ClusterVersion) -> Result<(), AdminError> {
        let version = self.view.current().map.cluster_version();
        if version >= since {
            return Ok(());
        }
        Err(AdminError::Invalid(format!(
            "{features} require cluster version {since}, but the cluster is at version {version}; run nomad \
             upgrade to see how to raise it"
        )))
    }

    fn access_list(&self) -> AccessReply {
        let access = &self.view.current().access;
        AccessReply {
            enforced: access.is_enforced(),
            users: access.users().map(|user| user.record.clone()).collect(),
            roles: access.roles().cloned().collect(),
            credentials: access.credentials().map(redact).collect(),
            ..AccessReply::default()
        }
    }

    fn access_why(&self, why: &AccessWhy, caller: &AdminCaller) -> Result<AccessReply, AdminError> {
        let verb = Verb::from_name(&why.verb).ok_or_else(|| AccessError::Verb(why.verb.clone()))?;
        let user = match (&caller.peer, why.user.is_empty()) {
            (_, false) => &why.user,
            (Peer::Client(name), true) => name,
            (Peer::Node(_) | Peer::Stranger, true) => {
                return Err(AdminError::Invalid("specify a user".to_owned()));
            }
        };
        let access = &self.view.current().access;
        let (allowed, sentence) = access.explain(user, verb, &why.key)?;
        let enforced = access.is_enforced();
        Ok(AccessReply { allowed: allowed || !enforced, sentence, enforced, ..AccessReply::default() })
    }

    async fn enforce(&self, action: AccessEnforce, caller: &AdminCaller) -> Result<AccessReply, AdminError> {
        let edit = self.edit()?;
        if action.off {
            edit.put(&SystemKey::Access, &AccessRecord { enforced: false })?.commit_grant().await?;
            tracing::warn!(by = %caller.peer, "permissions are no longer enforced");
            return Ok(AccessReply::default());
        }
        let known = |node: &NodeId| edit.before.credentials_of(CredentialOwner::Node(*node)).next().is_some();
        let unknown: Vec<_> = edit.map.members().map(|node| node.id).filter(|node| !known(node)).collect();
        if !unknown.is_empty() {
            let unknown = format_nodes(&unknown);
            let message = format!(
                "enforcing permissions would lock out {unknown}: the node's key is not registered yet, or \
                 the node has no key"
            );
            return Err(AdminError::Busy(message));
        }
        let mut edit = match (&caller.peer, caller.key_hash) {
            (Peer::Client(name), Some(key_hash)) => self.keep_access(edit, name, key_hash)?,
            _ => edit,
        };
        edit.apply(&SystemKey::Access, Some(&AccessRecord { enforced: true }.encode_to_vec()))?;
        edit.commit_revocation().await?;
        tracing::warn!(by = %caller.peer, "permissions are now enforced");
        Ok(AccessReply { enforced: true, ..AccessReply::default() })
    }

    /// Registers the caller who turns on enforcement, so that the caller is not locked out. Until now the
    /// caller had all permissions, so a new user gets the admin role.
    fn keep_access<'a>(
        &self,
        edit: AccessEdit<'a>,
        name: &str,
        key_hash: [u8; 32],
    ) -> Result<AccessEdit<'a>, AdminError> {
        check_name(name)?;
        let edit = match edit.before.user(name) {
            Some(_) => edit,
            None => {
                let user = UserRecord { name: name.to_owned(), ..first_user(self.clock.wall_ms()) };
                edit.put(&SystemKey::User(name.to_owned()), &user)?
            }
        };
        match edit.before.owner_of_key(&key_hash) {
            Some(_) => Ok(edit),
            None => self.with_key(edit, CredentialOwner::User(name), &key_hash, 0),
        }
    }

    /// The user and its `restored` credentials are added together, so that a restore can be repeated.
    async fn user_add(
        &self,
        edit: AccessEdit<'_>,
        add: &UserAdd,
        restored: &[CredentialRecord],
    ) -> Result<AccessReply, AdminError> {
        check_name(&add.name)?;
        if edit.before.user(&add.name).is_some() {
            return Err(AdminError::Conflict(format!("user {} already exists", add.name)));
        }
        edit.before.check_user_limit()?;
        let (name, created_at_ms) = (add.name.clone(), self.clock.wall_ms());
        let record = UserRecord {
            name,
            roles: updated_roles(&edit.before, &[], add.roles.iter(), &[])?,
            created_at_ms,
            limit: None,
        };
        let mut edit = edit.put(&SystemKey::User(add.name.clone()), &record)?;
        edit.change = edit.change.put(&SystemKey::UserIncarnation(add.name.clone()), "", None);
        for credential in restored {
            check_restored_credential(&edit.after, &add.name, credential)?;
            edit = edit.put(&SystemKey::Credential(credential.id.clone()), credential)?;
        }
        edit.commit_grant().await?;
        Ok(AccessReply { users: vec![record], ..AccessReply::default() })
    }

    async fn user_remove(
        &self,
        edit: AccessEdit<'_>,
        remove: &UserRemove,
    ) -> Result<AccessReply, AdminError> {
        let name = remove.name.as_str();
        existing_user(&edit.before, name)?;
        let credential_ids: Vec<String> = credential_ids_of(&edit.before, CredentialOwner::User(name));
        let mut edit = edit.delete(&SystemKey::User(name.to_owned()))?;
        for id in credential_ids {
            edit = edit.delete(&SystemKey::Credential(id))?;
        }
        let incarnation = SystemKey::UserIncarnation(name.to_owned());
        edit.change = self.metadata.delete_if_present(edit.change, &incarnation)?;
        edit.commit_with(remove.handover.as_ref()).await?;
        Ok(AccessReply::default())
    }

    async fn user_grant(&self, edit: AccessEdit<'_>, grant: &UserGrant) -> Result<AccessReply, AdminError> {
        let record = existing_user(&edit.before, &grant.name)?;
        let roles = updated_roles(&edit.before, &record.roles, grant.add.iter(), &grant.take)?;
        let record = UserRecord { roles, ..record };
        edit.put(&SystemKey::User(grant.name.clone()), &record)?.commit_with(grant.handover.as_ref()).await?;
        Ok(AccessReply { users: vec![record], ..AccessReply::default() })
    }

    /// The response omits the user's record, because an operator need not be allowed to see roles.
    async fn user_limit(&self, edit: AccessEdit<'_>, set: &UserLimitSet) -> Result<AccessReply, AdminError> {
        self.require_version("rate limits of single users", USER_LIMITS_SINCE)?;
        check_name(&set.user)?;
        let expires_at_ms =
            (set.duration_ms > 0).then(|| self.clock.wall_ms().saturating_add(set.duration_ms));
        let limit = (set.requests_per_s > 0)
            .then_some(UserLimit { requests_per_s: set.requests_per_s, expires_at_ms });
        let record = UserRecord { limit, ..existing_user(&edit.before, &set.user)? };
        edit.put(&SystemKey::User(set.user.clone()), &record)?.commit_serially().await?;
        Ok(AccessReply::default())
    }

    async fn work_assign(&self, assign: &WorkAssign) -> Result<AccessReply, AdminError> {
        self.require_version("owners of views and backups", WORK_OWNERS_SINCE)?;
        let mut edit = self.edit()?;
        let work = self.work(&self.view.current())?.into_iter().find(|work| work.name() == assign.work);
        let work = work.ok_or_else(|| AdminError::NotFound("there is no such view or backup".to_owned()))?;
        edit.change = self.assign(edit.change, &work, &edit.before, &assign.user)?;
        edit.commit_revocation().await?;
        Ok(AccessReply::default())
    }

    async fn role_put(&self, edit: AccessEdit<'_>, put: &RolePut) -> Result<AccessReply, AdminError> {
        let role = put.role.clone().unwrap_or_default();
        check_role(&role)?;
        let is_new = edit.before.roles().all(|known| known.name != role.name);
        if !is_new && !put.replace {
            return Err(AdminError::Conflict(format!("role {} already exists", role.name)));
        }
        if is_new {
            edit.before.check_role_limit()?;
        }
        edit.put(&SystemKey::Role(role.name.clone()), &role)?.commit_with(put.handover.as_ref()).await?;
        Ok(AccessReply { roles: vec![role], ..AccessReply::default() })
    }

    async fn role_remove(&self, name: &str) -> Result<AccessReply, AdminError> {
        let edit = self.edit()?;
        if edit.before.roles().all(|role| role.name != name) {
            return Err(AdminError::NotFound(format!("there is no custom role {name}")));
        }
        let mut users = edit.before.users().filter(|user| user.record.roles.iter().any(|role| role == name));
        if let Some(user) = users.next() {
            let (user, others) = (&user.record.name, users.count());
            let users_text =
                if others == 0 { format!("user {user}") } else { format!("user {user} and {others} more") };
            return Err(AdminError::Forbidden(format!("role {name} is still granted to {users_text}")));
        }
        drop(users);
        edit.delete(&SystemKey::Role(name.to_owned()))?.commit_revocation().await?;
        Ok(AccessReply::default())
    }
}

/// Accepts only a password or a token of `user`. A certificate would belong to the authority of another cluster.
fn check_restored_credential(
    access: &Directory,
    user: &str,
    credential: &CredentialRecord,
) -> Result<(), AdminError> {
    let id = &credential.id;
    let is_well_formed = match credential.kind() {
        CredentialKind::CredentialToken => is_name(id) && id.bytes().all(|it| it.is_ascii_hexdigit()),
        CredentialKind::CredentialPassword => {
            *id == password_id(user) && PasswordHash::parse(&credential.password).is_some()
        }
        CredentialKind::CredentialKey | CredentialKind::CredentialUnspecified => false,
    };
    if !is_well_formed || credential.user != user || credential.node != 0 {
        return Err(AdminError::Invalid(format!(
            "only a password or a token of {user} can be restored with that user"
        )));
    }
    if access.credential(id).is_some() {
        return Err(AdminError::Conflict(format!("credential {id} already exists")));
    }
    // A restore omits the credentials that have expired, so all of them count.
    Ok(access.check_credential_limit(CredentialOwner::User(user), 0).map(drop)?)
}

/// Returns the IDs of all credentials of a user or node.
pub(crate) fn credential_ids_of(access: &Directory, owner: CredentialOwner<'_>) -> Vec<String> {
    access.credentials_of(owner).map(|credential| credential.id.clone()).collect()
}

pub(crate) fn existing_user(access: &Directory, name: &str) -> Result<UserRecord, AdminError> {
    let user =
        access.user(name).ok_or_else(|| AdminError::NotFound(format!("user {name} does not exist")))?;
    Ok(user.record.clone())
}

/// Returns a user's roles after adding `added` to `current` and removing `removed`.
fn updated_roles<'a>(
    access: &Directory,
    current: &[String],
    added: impl Iterator<Item = &'a String>,
    removed: &[String],
) -> Result<Vec<String>, AdminError> {
    let mut roles = current.to_vec();
    for role in added {
        if access.rules(role).is_none() {
            return Err(AdminError::NotFound(format!("role {role} does not exist")));
        }
        if !roles.contains(role) {
            roles.push(role.clone());
        }
    }
    if let Some(role) = removed.iter().find(|role| !roles.contains(role)) {
        return Err(AdminError::NotFound(format!(
            "cannot revoke role {role}: the user's roles are {}",
            roles.join(", ")
        )));
    }
    roles.retain(|role| !removed.contains(role));
    match roles.len() > ROLES_OF_USER_MAX {
        true => Err(AdminError::Invalid(format!("a user can have at most {ROLES_OF_USER_MAX} roles"))),
        false => Ok(roles),
    }
}

impl From<AccessError> for AdminError {
    fn from(error: AccessError) -> AdminError {
        AdminError::Invalid(error.to_string())
    }
}
