//! Role-based access control (RBAC): users, roles, permissions and credentials.
//!
//! A *user* has *roles*, and a role is a list of *rules*. A rule is a verb and, if the verb applies to keys,
//! a key prefix. Permissions are additive: there are no deny rules, so every decision can be explained in one
//! line.
//!
//! | verb | allows the user to |
//! |---|---|
//! | `read` | get, list and watch keys |
//! | `write` | put and delete keys |
//! | `monitor` | view the cluster's status, metadata and settings |
//! | `operate` | administer nodes, shards and migrations |
//! | `config` | change settings |
//! | `access` | change users and roles, and admit nodes (a node has access to everything) |
//!
//! The cluster metadata holds users, roles and *credentials* (hashes of public keys, tokens and passwords).
//! Every node keeps a copy of the metadata and decides locally. A node closes any connection whose public key
//! is not among the credentials, so deleting a credential record revokes a certificate. A request is
//! authorized once, by the node that received it, before anything is proposed to Raft. Permissions are never
//! checked when log entries are applied, because replicas that learn of a permission at different times would
//! diverge.
//!
//! A cluster created before users were introduced remains *open*: any holder of a certificate has every
//! permission until an administrator enables enforcement.
//!
//! ## Invariants and what guards each
//!
//! - Every kind of request has an authorization rule: guarded by
//!   `node::serve::access::permissions::tests::every_request_against_every_role`.
//! - Permissions match the rules exactly: guarded by `permissions::tests::permissions_match_the_rules`.
//! - At least one user can always change permissions: guarded by
//!   `directory::tests::access_admin_needs_an_unexpired_credential`.
//!
//! This module does not verify certificates or secrets, and does not store anything.

pub mod permissions;
pub mod rate_limit;
pub mod directory;
pub mod logout;

use std::fmt;

use crate::id::NodeId;
use crate::metadata::system::is_name;
use crate::wire::{RoleRecord, RuleRecord};

pub use directory::{Directory, User};
pub use permissions::Permissions;

/// Maximum length of a user or role name, in bytes.
pub const NAME_MAX_BYTES: usize = 48;
/// Maximum number of users.
pub const USERS_MAX: usize = 10_000;
/// Maximum number of roles, excluding built-in roles.
pub const ROLES_MAX: usize = 1_000;
/// Maximum number of rules per role.
pub const RULES_MAX: usize = 100;
/// Maximum number of roles per user.
pub const ROLES_OF_USER_MAX: usize = 100;
/// Maximum number of credentials that one user or node has at a time.
pub const CREDENTIALS_MAX: usize = 100;

/// Name of the built-in role that has every permission.
pub const ADMIN: &str = "admin";

/// A class of operations that a rule can allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Verb {
    /// Get, list and watch keys.
    Read,
    /// Put and delete keys.
    Write,
    /// View the cluster's status, metadata and settings.
    Monitor,
    /// Administer nodes, shards and migrations.
    Operate,
    /// Change settings.
    Config,
    /// Change users and roles, and admit nodes.
    Access,
}

/// One permission that a role grants.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    /// The operations that the rule allows.
    pub verb: Verb,
    /// The prefix of the key names that the rule covers. Always empty if the verb does not apply to keys.
    pub prefix: Vec<u8>,
}

/// The reason why a user, role or rule is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    /// The user or role name is invalid.
    #[error(
        "invalid name `{0}`: use 1 to {NAME_MAX_BYTES} characters of a-z 0-9 . _ -, and do not use a node ID"
    )]
    Name(String),
    /// The verb is unknown.
    #[error("unknown verb `{0}`; the verbs are {all}", all = Verb::names())]
    Verb(String),
    /// A prefix was given for a verb that does not apply to keys.
    #[error("`{0}` does not apply to keys: write it without a prefix")]
    Prefix(Verb),
    /// The prefix covers system keys.
    #[error("keys that start with `_/` are cluster metadata: grant `monitor` to allow reading them")]
    System,
    /// The role has neither rules nor a rate limit, or has more than [`RULES_MAX`] rules.
    #[error("a role must have 1 to {RULES_MAX} rules")]
    Rules,
    /// The limit on users, roles or credentials has been reached.
    #[error("the limit of {most} {what} has been reached")]
    Full {
        /// The maximum number allowed.
        most: usize,
        /// What the limit counts, as a plural noun for the message.
        what: &'static str,
    },
    /// The role is built in and cannot be changed.
    #[error("`{0}` is a built-in role and cannot be changed")]
    BuiltIn(String),
}

impl Verb {
    /// All verbs, in the order in which they are listed to users.
    pub const ALL: [Verb; 6] =
        [Verb::Read, Verb::Write, Verb::Monitor, Verb::Operate, Verb::Config, Verb::Access];

    /// Returns the verb as it is written in a rule.
    pub fn name(self) -> &'static str {
        match self {
            Verb::Read => "read",
            Verb::Write => "write",
            Verb::Monitor => "monitor",
            Verb::Operate => "operate",
            Verb::Config => "config",
            Verb::Access => "access",
        }
    }

    /// Returns the verb with this name, or `None` if there is no such verb.
    pub fn from_name(name: &str) -> Option<Verb> {
        Verb::ALL.into_iter().find(|verb| verb.name() == name)
    }

    /// Returns true if the verb applies to keys, and therefore accepts a prefix.
    pub fn takes_keys(self) -> bool {
        matches!(self, Verb::Read | Verb::Write)
    }

    fn names() -> String {
        Verb::ALL.map(Verb::name).join(", ")
    }
}

impl fmt::Display for Verb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl Rule {
    /// Parses `VERB` or `VERB:PREFIX`.
    ///
    /// # Errors
    ///
    /// Fails if the verb is unknown, if it does not accept a prefix, or if the prefix covers system keys.
    pub fn parse(text: &[u8]) -> Result<Rule, AccessError> {
        let at = text.iter().position(|byte| *byte == b':');
        let (verb, prefix) = at.map_or((text, None), |at| (&text[..at], Some(&text[at + 1..])));
        let name = String::from_utf8_lossy(verb);
        let verb = Verb::from_name(&name)
            .ok_or_else(|| AccessError::Verb(name.chars().take(NAME_MAX_BYTES).collect()))?;
        let rule = Rule { verb, prefix: prefix.unwrap_or_default().to_vec() };
        match (verb.takes_keys(), prefix) {
            (false, Some(_)) => Err(AccessError::Prefix(verb)),
            _ if rule.prefix.starts_with(crate::data::key::SYSTEM_PREFIX) => Err(AccessError::System),
            _ => Ok(rule),
        }
    }

    fn without_prefix(verb: Verb) -> Rule {
        Rule { verb, prefix: Vec::new() }
    }

    /// Decodes a stored rule. Returns `None` if this release does not know its verb.
    fn from_wire(record: &RuleRecord) -> Option<Rule> {
        Some(Rule { verb: Verb::from_name(&record.verb)?, prefix: record.prefix.to_vec() })
    }

    /// Converts the rule to its stored form.
    pub fn to_wire(&self) -> RuleRecord {
        RuleRecord { verb: self.verb.name().to_owned(), prefix: self.prefix.clone().into() }
    }
}

/// Formats the rule as `VERB` or `VERB:PREFIX`.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.prefix.is_empty() {
            true => write!(f, "{}", self.verb),
            false => write!(f, "{}:{}", self.verb, self.prefix.escape_ascii()),
        }
    }
}

/// The built-in roles: name, verbs and description of each.
pub const BUILT_IN: [(&str, &[Verb], &str); 6] = [
    (ADMIN, &Verb::ALL, "all permissions"),
    (
        "operator",
        &[Verb::Monitor, Verb::Operate, Verb::Config],
        "nodes, shards, migrations and settings; no data",
    ),
    ("writer", &[Verb::Read, Verb::Write], "read and write all keys"),
    ("reader", &[Verb::Read], "read all keys"),
    ("backup", &[Verb::Read, Verb::Monitor], "read all keys and the cluster metadata"),
    ("monitor", &[Verb::Monitor], "view the cluster's status; no data"),
];

/// Returns the rules of a built-in role, or `None` if `name` is not a built-in role.
pub fn built_in(name: &str) -> Option<Vec<Rule>> {
    let (_, verbs, _) = BUILT_IN.iter().find(|(known, _, _)| *known == name)?;
    Some(verbs.iter().map(|verb| Rule::without_prefix(*verb)).collect())
}

/// Validates a user or role name. A name that could be a node ID is rejected because it would be ambiguous.
pub fn check_name(name: &str) -> Result<(), AccessError> {
    let is_node = name.parse::<NodeId>().is_ok();
    match is_name(name) && name.len() <= NAME_MAX_BYTES && !is_node {
        true => Ok(()),
        false => Err(AccessError::Name(name.escape_debug().take(NAME_MAX_BYTES).collect())),
    }
}

/// Validates the name and the rules of a role that is to be created or changed.
pub fn check_role(role: &RoleRecord) -> Result<(), AccessError> {
    check_name(&role.name)?;
    if built_in(&role.name).is_some() {
        return Err(AccessError::BuiltIn(role.name.clone()));
    }
    let has_no_effect = role.rules.is_empty() && role.requests_per_s == 0;
    if has_no_effect || role.rules.len() > RULES_MAX {
        return Err(AccessError::Rules);
    }
    for rule in &role.rules {
        let formatted = match rule.prefix.is_empty() {
            true => rule.verb.clone().into_bytes(),
            false => [rule.verb.as_bytes(), b":", &rule.prefix].concat(),
        };
        Rule::parse(&formatted)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_round_trip_through_text() {
        for text in ["read", "write:app/", "read:a:b", "operate"] {
            assert_eq!(Rule::parse(text.as_bytes()).unwrap().to_string(), text);
        }
        let wrong: [(&[u8], &str); 5] = [
            (b"reed:app/", "unknown verb `reed`; the verbs are read, write"),
            (b"operate:app/", "without a prefix"),
            (b"read:_/nodes/", "are cluster metadata"),
            (b"", "unknown verb"),
            (b"\xff:x", "unknown verb"),
        ];
        for (text, expected) in wrong {
            let error = Rule::parse(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn check_role_validates_name_and_rules() {
        let role = |name: &str, rules: &[&str]| RoleRecord {
            name: name.to_owned(),
            rules: rules.iter().map(|rule| Rule::parse(rule.as_bytes()).unwrap().to_wire()).collect(),
            requests_per_s: 0,
        };
        assert_eq!(check_role(&RoleRecord { requests_per_s: 5, ..role("slow", &[]) }), Ok(()));
        assert_eq!(check_role(&role("app", &["read:app/", "write:app/"])), Ok(()));
        assert!(matches!(check_role(&role("reader", &["write"])), Err(AccessError::BuiltIn(_))));
        assert!(matches!(check_role(&role("App", &["read"])), Err(AccessError::Name(_))));
        assert_eq!(check_role(&role("app", &[])), Err(AccessError::Rules));
        assert_eq!(check_role(&role("app", &["read"; RULES_MAX + 1])), Err(AccessError::Rules));
        let unknown = RuleRecord { verb: "fly".to_owned(), ..RuleRecord::default() };
        let unknown = RoleRecord { rules: vec![unknown], ..role("app", &[]) };
        assert!(matches!(check_role(&unknown), Err(AccessError::Verb(_))));
    }
}
