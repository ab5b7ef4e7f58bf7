//! An in-memory directory of the users, roles and credentials in the cluster metadata.
//!
//! Like the cluster map, the directory is updated one row at a time. Clones share unchanged data
//! (copy-on-write).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use prost::Message;

use super::rate_limit::RateLimit;
use super::{ADMIN, AccessError, CREDENTIALS_MAX, Permissions, ROLES_MAX, Rule, USERS_MAX, Verb, built_in};
use crate::id::NodeId;
use crate::metadata::map::RecordError;
use crate::metadata::system::SystemKey;
use crate::wire::{AccessRecord, CredentialKind, CredentialRecord, RoleRecord, UserRecord};

/// Number of leading bytes of a key hash that form the credential's ID.
const ID_BYTES: usize = 16;

/// All users, roles and credentials of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Directory {
    enforced: bool,
    users: Arc<BTreeMap<String, Arc<User>>>,
    /// Custom roles only; built-in roles are not stored.
    roles: Arc<BTreeMap<String, RoleRecord>>,
    credentials: Arc<BTreeMap<String, CredentialRecord>>,
}

/// A user and the permissions that the user's roles grant.
#[derive(Debug)]
pub struct User {
    /// The user's stored record.
    pub record: UserRecord,
    /// The combined permissions of all the user's roles.
    pub rights: Permissions,
}

/// The node or user that a credential belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CredentialOwner<'a> {
    /// A node of the cluster.
    Node(NodeId),
    /// The user with this name.
    User(&'a str),
}

impl CredentialOwner<'_> {
    /// Returns the owner of `credential`.
    pub fn of(credential: &CredentialRecord) -> CredentialOwner<'_> {
        match credential.user.is_empty() {
            true => CredentialOwner::Node(NodeId(credential.node)),
            false => CredentialOwner::User(&credential.user),
        }
    }
}

impl Directory {
    /// Applies the current value of one metadata record; `None` means that the record was deleted. Returns
    /// false if the record is not related to access control.
    ///
    /// # Errors
    ///
    /// Fails if the record cannot be decoded. The directory is then unchanged.
    pub fn set(&mut self, key: &SystemKey, value: Option<&[u8]>) -> Result<bool, RecordError> {
        match key {
            SystemKey::Access => {
                self.enforced = value.map(AccessRecord::decode).transpose()?.is_some_and(|it| it.enforced);
            }
            SystemKey::User(name) => {
                let record = value.map(UserRecord::decode).transpose()?;
                let user =
                    record.map(|record| Arc::new(User { rights: self.permissions_of(&record), record }));
                set_or_remove(&mut self.users, name, user);
            }
            SystemKey::Role(name) => {
                set_or_remove(&mut self.roles, name, value.map(RoleRecord::decode).transpose()?);
                self.refresh_permissions(name);
            }
            SystemKey::Credential(id) => {
                set_or_remove(&mut self.credentials, id, value.map(CredentialRecord::decode).transpose()?);
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Returns true if permissions are enforced. Otherwise any holder of a certificate has every permission.
    pub fn is_enforced(&self) -> bool {
        self.enforced
    }

    /// Returns true if the two directories are known to be identical. It compares pointers, so it can return
    /// false for equal contents.
    pub fn is_same(&self, other: &Directory) -> bool {
        self.enforced == other.enforced
            && Arc::ptr_eq(&self.users, &other.users)
            && Arc::ptr_eq(&self.roles, &other.roles)
            && Arc::ptr_eq(&self.credentials, &other.credentials)
    }

    /// Returns the user with this name.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name).map(|user| &**user)
    }

    /// Returns all users, sorted by name.
    pub fn users(&self) -> impl ExactSizeIterator<Item = &User> {
        self.users.values().map(|user| &**user)
    }

    /// Returns the custom roles, without the built-in roles.
    pub fn roles(&self) -> impl ExactSizeIterator<Item = &RoleRecord> {
        self.roles.values()
    }

    /// Returns all credentials, sorted by ID.
    pub fn credentials(&self) -> impl ExactSizeIterator<Item = &CredentialRecord> {
        self.credentials.values()
    }

    /// Returns the credential with this ID.
    pub fn credential(&self, id: &str) -> Option<&CredentialRecord> {
        self.credentials.get(id)
    }

    /// Returns the credentials of `owner`.
    pub fn credentials_of<'a>(
        &'a self,
        owner: CredentialOwner<'a>,
    ) -> impl Iterator<Item = &'a CredentialRecord> {
        self.credentials.values().filter(move |credential| CredentialOwner::of(credential) == owner)
    }

    /// Returns the owner of the public key that has this hash.
    pub fn owner_of_key(&self, hash: &[u8]) -> Option<CredentialOwner<'_>> {
        let credential = self.credentials.get(&key_id(hash))?;
        let is_match = credential.hash == hash && credential.kind() == CredentialKind::CredentialKey;
        is_match.then(|| CredentialOwner::of(credential))
    }

    /// Returns the rules of a built-in or custom role.
    pub fn rules(&self, role: &str) -> Option<Vec<Rule>> {
        let custom = || Some(self.roles.get(role)?.rules.iter().filter_map(Rule::from_wire).collect());
        built_in(role).or_else(custom)
    }

    /// Returns the prefixes on which the roles of `user` allow `verb`, in order, without those inside another.
    pub fn prefixes(&self, user: &str, verb: Verb) -> Vec<Bytes> {
        let roles = self.user(user).into_iter().flat_map(|user| &user.record.roles);
        let rules = roles.filter_map(|role| self.rules(role)).flatten();
        let mut prefixes: Vec<Bytes> =
            rules.filter(|rule| rule.verb == verb).map(|rule| rule.prefix.into()).collect();
        prefixes.sort_unstable();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(&shorter[..]));
        prefixes
    }

    /// Returns the rate limit of `user`: the highest among the user's roles that set one, or the user's own limit if
    /// that is lower and has not expired.
    pub fn rate_limit(&self, user: &str, now_ms: impl FnOnce() -> u64) -> Option<RateLimit<'_>> {
        let record = &self.user(user)?.record;
        let roles = record.roles.iter().filter_map(|role| self.roles.get(role));
        let of_roles =
            roles.filter(|role| role.requests_per_s > 0).max_by_key(|role| role.requests_per_s).map(|role| {
                RateLimit { requests_per_s: role.requests_per_s, role: Some(&role.name), ends_in_ms: None }
            });
        let own = record.limit.map(|limit| RateLimit {
            requests_per_s: limit.requests_per_s,
            role: None,
            ends_in_ms: limit.expires_at_ms.map(|at_ms| at_ms.saturating_sub(now_ms())),
        });
        let own = own.filter(|limit| limit.ends_in_ms != Some(0));
        of_roles.into_iter().chain(own).min_by_key(|limit| limit.requests_per_s)
    }

    /// Fails if another user would exceed [`USERS_MAX`].
    pub fn check_user_limit(&self) -> Result<(), AccessError> {
        check_limit(self.users.len(), USERS_MAX, "users")
    }

    /// Fails if another role would exceed [`ROLES_MAX`].
    pub fn check_role_limit(&self) -> Result<(), AccessError> {
        check_limit(self.roles.len(), ROLES_MAX, "roles")
    }

    /// Fails if another credential for `owner` would exceed [`CREDENTIALS_MAX`]. Expired credentials do not
    /// count; their IDs are returned so that the caller can delete them.
    pub fn check_credential_limit(
        &self,
        owner: CredentialOwner<'_>,
        now_ms: u64,
    ) -> Result<Vec<String>, AccessError> {
        let known = self.credentials_of(owner);
        let (expired, valid): (Vec<_>, Vec<_>) = known.partition(|known| known.is_expired(now_ms));
        check_limit(valid.len(), CREDENTIALS_MAX, "certificates, tokens and passwords per user")?;
        Ok(expired.into_iter().map(|known| known.id.clone()).collect())
    }

    /// Returns true if some user has the `access` permission and a credential that is still valid at `at_ms`.
    pub fn has_access_admin(&self, at_ms: u64) -> bool {
        let unexpired = self.credentials.values().filter(|known| !known.is_expired(at_ms));
        let mut users = unexpired.filter_map(|credential| self.user(&credential.user));
        users.any(|user| user.rights.allows(Verb::Access))
    }

    /// Returns whether `user` is allowed to perform `verb`, and a sentence that explains the decision. `key`
    /// is the key's name, not its stored form.
    ///
    /// # Errors
    ///
    /// Fails if a key is given for a verb that does not apply to keys.
    pub fn explain(&self, user: &str, verb: Verb, key: &[u8]) -> Result<(bool, String), AccessError> {
        if !verb.takes_keys() && !key.is_empty() {
            return Err(AccessError::Prefix(verb));
        }
        let what = match (verb.takes_keys(), key.is_empty()) {
            (true, false) => format!("{verb} {}", key.escape_ascii()),
            (true, true) => format!("{verb} all keys"),
            (false, _) => verb.to_string(),
        };
        let Some(known) = self.user(user) else {
            return Ok((false, format!("{user} may not {what}: there is no such user")));
        };
        let allows = |rule: &Rule| rule.verb == verb && key.starts_with(&rule.prefix);
        let by = known.record.roles.iter().find_map(|role| {
            let rule = self.rules(role)?.into_iter().find(allows)?;
            Some(format!("{user} may {what}: the role {role} has `{rule}`"))
        });
        Ok(match by {
            Some(sentence) => (true, sentence),
            None if known.record.roles.is_empty() => {
                (false, format!("{user} may not {what}: the user has no roles"))
            }
            None => {
                let roles = known.record.roles.join(", ");
                (false, format!("{user} may not {what}: no rule in the roles {roles} allows it"))
            }
        })
    }

    fn permissions_of(&self, record: &UserRecord) -> Permissions {
        let rules = record.roles.iter().filter_map(|role| self.rules(role)).flatten();
        Permissions::from_rules(&rules.collect::<Vec<_>>())
    }

    /// Recomputes the permissions of all users who have `role`.
    fn refresh_permissions(&mut self, role: &str) {
        let has = |user: &Arc<User>| user.record.roles.iter().any(|had| had == role);
        let affected: Vec<UserRecord> =
            self.users.values().filter(|user| has(user)).map(|user| user.record.clone()).collect();
        for record in affected {
            let name = record.name.clone();
            let user = User { rights: self.permissions_of(&record), record };
            Arc::make_mut(&mut self.users).insert(name, Arc::new(user));
        }
    }
}

/// Returns the ID of the credential for the public key that has this hash.
pub fn key_id(hash: &[u8]) -> String {
    HEXLOWER.encode(&hash[..hash.len().min(ID_BYTES)])
}

/// Returns the ID of a user's password credential. A user has at most one password.
pub fn password_id(user: &str) -> String {
    format!("password.{user}")
}

/// Creates the credential record for a public key.
pub fn key_record(
    owner: CredentialOwner<'_>,
    key_hash: &[u8; 32],
    created_at_ms: u64,
    expires_at_ms: u64,
) -> CredentialRecord {
    let (user, node) = match owner {
        CredentialOwner::Node(node) => (String::new(), node.0),
        CredentialOwner::User(name) => (name.to_owned(), 0),
    };
    CredentialRecord {
        id: key_id(key_hash),
        user,
        node,
        kind: CredentialKind::CredentialKey.into(),
        hash: Bytes::copy_from_slice(key_hash),
        password: String::new(),
        created_at_ms,
        expires_at_ms,
        obtained_by: String::new(),
        ended_logins: Vec::new(),
    }
}

/// Returns a copy of `credential` that is safe to display: the hashes of its secrets and its logins are removed.
pub fn redact(credential: &CredentialRecord) -> CredentialRecord {
    CredentialRecord {
        hash: Bytes::new(),
        password: String::new(),
        ended_logins: Vec::new(),
        ..credential.clone()
    }
}

/// Returns the initial administrator of a new cluster.
pub fn first_user(now_ms: u64) -> UserRecord {
    UserRecord { name: ADMIN.to_owned(), roles: vec![ADMIN.to_owned()], created_at_ms: now_ms, limit: None }
}

fn check_limit(count: usize, limit: usize, what: &'static str) -> Result<(), AccessError> {
    if count < limit { Ok(()) } else { Err(AccessError::Full { most: limit, what }) }
}

fn set_or_remove<T: Clone>(all: &mut Arc<BTreeMap<String, T>>, name: &str, value: Option<T>) {
    let all = Arc::make_mut(all);
    match value {
        Some(value) => _ = all.insert(name.to_owned(), value),
        None => _ = all.remove(name),
    }
}

#[cfg(test)]
mod tests {
    mod records;

    use super::*;
    use crate::data::key::Key;

    fn directory(rows: &[(SystemKey, Vec<u8>)]) -> Directory {
        let mut directory = Directory::default();
        for (key, value) in rows {
            assert_eq!(directory.set(key, Some(value)), Ok(true));
        }
        directory
    }

    fn user(name: &str, roles: &[&str]) -> (SystemKey, Vec<u8>) {
        let roles = roles.iter().map(|role| (*role).to_owned()).collect();
        let record = UserRecord { name: name.to_owned(), roles, created_at_ms: 1, limit: None };
        (SystemKey::User(name.to_owned()), record.encode_to_vec())
    }

    fn role(name: &str, rules: &[&str]) -> (SystemKey, Vec<u8>) {
        let rules = rules.iter().map(|rule| Rule::parse(rule.as_bytes()).unwrap().to_wire()).collect();
        (
            SystemKey::Role(name.to_owned()),
            RoleRecord { name: name.to_owned(), rules, requests_per_s: 0 }.encode_to_vec(),
        )
    }

    #[test]
    fn rate_limit_is_the_highest_among_the_roles_that_set_one() {
        let limited = |name: &str, requests_per_s| {
            let record = RoleRecord { name: name.to_owned(), rules: Vec::new(), requests_per_s };
            (SystemKey::Role(name.to_owned()), record.encode_to_vec())
        };
        let directory = directory(&[
            limited("slow", 5),
            limited("fast", 50),
            role("app", &["read"]),
            user("ann", &["admin", "app", "slow"]),
            user("bob", &["fast", "slow"]),
            user("eve", &["admin", "app"]),
        ]);
        let limits = ["ann", "bob", "eve", "unknown"].map(|name| directory.rate_limit(name, || 0));
        assert_eq!(limits.map(|limit| Some(limit?.requests_per_s)), [Some(5), Some(50), None, None]);
    }

    #[test]
    fn own_rate_limit_applies_until_it_expires_and_never_raises_that_of_a_role() {
        let role = RoleRecord { name: "slow".to_owned(), rules: Vec::new(), requests_per_s: 50 };
        let limit_at = |requests_per_s, expires_at_ms, now_ms: u64| {
            let limit = Some(crate::wire::UserLimit { requests_per_s, expires_at_ms });
            let ann = UserRecord { roles: vec!["slow".to_owned()], limit, ..UserRecord::default() };
            let directory = directory(&[
                (SystemKey::Role("slow".to_owned()), role.encode_to_vec()),
                (SystemKey::User("ann".to_owned()), ann.encode_to_vec()),
            ]);
            let limit = directory.rate_limit("ann", || now_ms).unwrap();
            (limit.requests_per_s, limit.role.is_some(), limit.ends_in_ms)
        };
        assert_eq!(limit_at(5, Some(1000), 999), (5, false, Some(1)));
        assert_eq!(limit_at(5, Some(1000), 1000), (50, true, None));
        assert_eq!(limit_at(5, None, u64::MAX), (5, false, None));
        assert_eq!(limit_at(500, None, 0), (50, true, None));
    }

    fn key(user: &str, hash: &[u8]) -> (SystemKey, Vec<u8>) {
        let record = CredentialRecord {
            id: key_id(hash),
            user: user.to_owned(),
            kind: CredentialKind::CredentialKey.into(),
            hash: hash.to_vec().into(),
            ..CredentialRecord::default()
        };
        (SystemKey::Credential(key_id(hash)), record.encode_to_vec())
    }

    fn is_allowed(directory: &Directory, name: &str, verb: Verb, key: &str) -> bool {
        let key = Key::from_name(key.as_bytes()).unwrap();
        directory.user(name).unwrap().rights.allows_key(verb, key.as_bytes())
    }

    #[test]
    fn permissions_track_roles_in_any_update_order() {
        let mut directory = directory(&[user("ann", &["app", "reader"]), role("app", &["write:app/"])]);
        assert!(
            is_allowed(&directory, "ann", Verb::Write, "app/x")
                && is_allowed(&directory, "ann", Verb::Read, "b")
        );
        assert!(!is_allowed(&directory, "ann", Verb::Write, "b"));
        let (name, wider) = role("app", &["write:"]);
        directory.set(&name, Some(&wider)).unwrap();
        assert!(is_allowed(&directory, "ann", Verb::Write, "b"));
        directory.set(&name, None).unwrap();
        assert!(!is_allowed(&directory, "ann", Verb::Write, "app/x"));
    }

    #[test]
    fn explain_names_the_granting_rule() {
        let directory = directory(&[user("ann", &["reader", "app"]), role("app", &["write:app/"])]);
        let why = |user: &str, verb, key: &str| directory.explain(user, verb, key.as_bytes()).unwrap();
        assert_eq!(
            why("ann", Verb::Write, "app/x"),
            (true, "ann may write app/x: the role app has `write:app/`".to_owned())
        );
        assert!(!why("ann", Verb::Write, "").0 && why("ann", Verb::Read, "").0);
        assert!(why("bob", Verb::Read, "x").1.contains("no such user"));
        assert!(directory.explain("ann", Verb::Operate, b"x").is_err());
    }

    #[test]
    fn access_admin_needs_an_unexpired_credential() {
        let mut directory = directory(&[user("ann", &["reader"]), user("bob", &[ADMIN]), key("ann", b"k1")]);
        assert!(!directory.has_access_admin(5), "bob has no credential");
        let (id, record) = key("bob", b"k2");
        directory.set(&id, Some(&record)).unwrap();
        assert!(directory.has_access_admin(5));
        let ends = CredentialRecord { expires_at_ms: 4, ..CredentialRecord::decode(&record[..]).unwrap() };
        directory.set(&id, Some(&ends.encode_to_vec())).unwrap();
        assert!(directory.has_access_admin(3) && !directory.has_access_admin(4));
    }

    #[test]
    fn key_owner_lookup_needs_the_full_hash() {
        let directory = directory(&[key("ann", &[7; 32])]);
        assert_eq!(directory.owner_of_key(&[7; 32]), Some(CredentialOwner::User("ann")));
        // A matching hash prefix is not enough.
        assert_eq!(directory.owner_of_key(&[&[7; 16][..], &[8; 16]].concat()), None);
    }

    #[test]
    fn user_role_and_credential_limits_are_enforced() {
        let mut all = Directory::default();
        let mut fill = |row: (SystemKey, Vec<u8>)| all.set(&row.0, Some(&row.1)).map(drop).unwrap();
        (1..USERS_MAX).for_each(|n| fill(user(&format!("u{n}"), &[])));
        (1..ROLES_MAX).for_each(|n| fill(role(&format!("r{n}"), &["read"])));
        (1..CREDENTIALS_MAX).for_each(|n| fill(key("ann", &(n as u64).to_le_bytes())));
        let capacity = |all: &Directory| {
            let more =
                all.check_credential_limit(CredentialOwner::User("ann"), 10).map(|expired| expired.len());
            (all.check_user_limit().is_ok(), all.check_role_limit().is_ok(), more.ok())
        };
        assert_eq!(capacity(&all), (true, true, Some(0)));
        for (id, record) in [user("last", &[]), role("last", &["read"]), key("ann", b"last")] {
            all.set(&id, Some(&record)).unwrap();
        }
        assert_eq!(capacity(&all), (false, false, None));
        // Expired credentials do not count toward the limit.
        let record =
            CredentialRecord { expires_at_ms: 9, ..all.credential(&key_id(b"last")).unwrap().clone() };
        all.set(&SystemKey::Credential(record.id.clone()), Some(&record.encode_to_vec())).unwrap();
        assert_eq!(capacity(&all).2, Some(1));
    }

    #[test]
    fn undecodable_record_changes_nothing() {
        let mut directory = directory(&[user("ann", &["reader"])]);
        assert!(directory.set(&SystemKey::User("ann".to_owned()), Some(b"\xff")).is_err());
        assert!(is_allowed(&directory, "ann", Verb::Read, "x"));
        assert_eq!(directory.set(&SystemKey::ClusterId, Some(b"c")), Ok(false));
    }
}
