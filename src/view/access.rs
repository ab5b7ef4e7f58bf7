//! View models of users, roles and credentials. None of them contains a secret.

use nodenomad_client::Client;
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::access::directory::{CredentialOwner, key_id};
use nodenomad_model::metadata::access::{AccessError, BUILT_IN, Directory, Rule, Verb, built_in};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::{CredentialKind, CredentialRecord, RoleRecord, RuleRecord, UserRecord};
use nodenomad_net::identity::fingerprint;
use nodenomad_net::identity::password::PASSWORD_MAX_BYTES;
use nodenomad_net::wire::AccessReply;
use nodenomad_net::wire::credential_revoke::Whose;
use prost::Message;
use serde::Serialize;

use super::escape;

/// The minimum length of a password, in characters.
pub const PASSWORD_MIN_CHARS: usize = 8;

#[derive(Serialize)]
pub struct UserView {
    pub name: String,
    pub roles: Vec<String>,
    pub created_at_ms: u64,
    /// The number of certificates, tokens and passwords.
    pub credentials: usize,
    /// The user's own rate limit. Those of the roles apply too.
    pub limit_per_s: Option<u32>,
    pub limit_expires_at_ms: Option<u64>,
}

#[derive(Serialize)]
pub struct CredentialView {
    pub id: String,
    pub whose: String,
    /// `certificate`, `token` or `password`.
    pub kind: &'static str,
    pub created_at_ms: u64,
    /// 0 if the credential does not expire.
    pub expires_at_ms: u64,
}

#[derive(Serialize)]
pub struct RoleView {
    pub name: String,
    pub rules: Vec<String>,
    /// `None` if the role sets no rate limit.
    pub requests_per_s: Option<u32>,
    /// Whether the role is predefined and cannot be changed.
    pub built_in: bool,
    #[serde(skip)]
    pub meaning: &'static str,
}

/// A user who has full access now and would lose it once permissions are enforced.
#[derive(Serialize)]
pub struct AffectedUser {
    pub name: String,
    /// The ID of the certificate, if it is not registered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    pub keeps: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub silent_ms: Option<u64>,
}

pub fn user(user: &UserRecord, credentials: &[CredentialRecord]) -> UserView {
    let owned = credentials.iter().filter(|it| CredentialOwner::of(it) == CredentialOwner::User(&user.name));
    UserView {
        name: user.name.clone(),
        roles: user.roles.clone(),
        created_at_ms: user.created_at_ms,
        credentials: owned.count(),
        limit_per_s: user.limit.map(|limit| limit.requests_per_s),
        limit_expires_at_ms: user.limit.and_then(|limit| limit.expires_at_ms),
    }
}

pub fn credential(credential: &CredentialRecord) -> CredentialView {
    CredentialView {
        id: credential.id.clone(),
        whose: match CredentialOwner::of(credential) {
            CredentialOwner::Node(node) => node.to_string(),
            CredentialOwner::User(name) => name.to_owned(),
        },
        kind: match credential.kind() {
            CredentialKind::CredentialKey => "certificate",
            CredentialKind::CredentialToken => "token",
            CredentialKind::CredentialPassword => "password",
            CredentialKind::CredentialUnspecified => "?",
        },
        created_at_ms: credential.created_at_ms,
        expires_at_ms: credential.expires_at_ms,
    }
}

/// The built-in roles, followed by the custom roles.
pub fn roles(custom_roles: &[RoleRecord]) -> Vec<RoleView> {
    let built_in_roles = BUILT_IN.iter().map(|(name, _, meaning)| RoleView {
        name: (*name).to_owned(),
        rules: built_in(name).unwrap_or_default().iter().map(Rule::to_string).collect(),
        requests_per_s: None,
        built_in: true,
        meaning,
    });
    let custom_roles = custom_roles.iter().map(|role| RoleView {
        name: role.name.clone(),
        rules: role.rules.iter().map(rule).collect(),
        requests_per_s: Some(role.requests_per_s).filter(|limit| *limit > 0),
        built_in: false,
        meaning: "custom role",
    });
    built_in_roles.chain(custom_roles).collect()
}

pub fn is_valid_password(password: &str) -> bool {
    password.chars().count() >= PASSWORD_MIN_CHARS && password.len() <= PASSWORD_MAX_BYTES
}

/// Describes what [`is_valid_password`] accepts.
pub fn password_rule() -> String {
    format!(
        "a password must have at least {PASSWORD_MIN_CHARS} characters and at most {PASSWORD_MAX_BYTES} bytes"
    )
}

/// Resolves a name to a user, the full ID of a credential or a node, in this order.
pub fn revocation_target(directory: &AccessReply, name: &str) -> Option<Whose> {
    if directory.users.iter().any(|user| user.name == name) {
        return Some(Whose::User(name.to_owned()));
    }
    if directory.credentials.iter().any(|credential| credential.id == name) {
        return Some(Whose::Id(name.to_owned()));
    }
    name.parse::<NodeId>().ok().map(|node| Whose::Node(node.0))
}

/// Formats the members' addresses for a command. It sends no request, which could fail after a secret has been created.
pub fn addresses(client: &Client) -> String {
    client.members().into_iter().map(|(_, address)| address.0).collect::<Vec<_>>().join(",")
}

/// Returns the users whose roles grant `verb` on `key`, each with the sentence that `nomad access why` prints.
pub fn permitted_users<'a>(
    listed: &'a AccessReply,
    verb: Verb,
    key: &[u8],
) -> Result<Vec<(&'a UserRecord, String)>, AccessError> {
    let roles = listed.roles.iter().map(|role| (SystemKey::Role(role.name.clone()), role.encode_to_vec()));
    let users = listed.users.iter().map(|user| (SystemKey::User(user.name.clone()), user.encode_to_vec()));
    let mut directory = Directory::default();
    for (name, record) in roles.chain(users) {
        directory.set(&name, Some(&record)).expect("a record that was just encoded can be decoded");
    }
    let mut permitted = Vec::new();
    for user in &listed.users {
        if let (true, because) = directory.explain(&user.name, verb, key)? {
            permitted.push((user, because));
        }
    }
    Ok(permitted)
}

/// Formats a permission rule in its input syntax, even if this release does not know its verb. See [`unescape_rule`].
pub fn rule(rule: &RuleRecord) -> String {
    let mut text = escape::cell(rule.verb.as_bytes()) + if rule.prefix.is_empty() { "" } else { ":" };
    let ambiguous = if ambiguity(&rule.prefix).is_some() { "*, " } else { "" };
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect::<String>();
    for chunk in rule.prefix.utf8_chunks() {
        for character in chunk.valid().chars().map(String::from) {
            let cell = escape::cell(character.as_bytes());
            let keeps_cell = character == "\\" || cell == character && !ambiguous.contains(&character);
            text += &if keeps_cell { cell } else { hex(character.as_bytes()) };
        }
        text += &hex(chunk.invalid());
    }
    text
}

/// The inverse of [`rule`]. Only `\\` and `\xNN` are escape sequences, so the prefix `CORP\tom/` needs none.
pub fn unescape_rule(mut text: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    while !text.is_empty() {
        let length = match text {
            [b'\\', b'\\', ..] => 2,
            [b'\\', b'x', high, low, ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => 4,
            _ => 1,
        };
        let (piece, rest) = text.split_at(length);
        let escaped = str::from_utf8(piece).ok().and_then(|piece| escape::unescape(piece).ok());
        bytes.extend_from_slice(escaped.as_deref().unwrap_or(piece));
        text = rest;
    }
    bytes
}

/// The cause and the hint for the text of a rule that looks like a pattern or a list of rules.
pub fn ambiguity(text: &[u8]) -> Option<(&'static str, &'static str)> {
    let starts_a_rule = |part: &[u8]| Rule::parse(part.trim_ascii()).is_ok();
    if text.split(|byte| b", ".contains(byte)).skip(1).any(starts_a_rule) {
        let hint = "pass each rule separately; for a comma or a space in a prefix, write \\x2c or \\x20";
        return Some(("looks like several rules", hint));
    }
    let hint = "omit the *; for a * in a prefix, write \\x2a";
    text.contains(&b'*').then_some(("has a *, but a prefix is not a pattern", hint))
}

/// Lists the users and unregistered certificates that would lose full access.
pub async fn affected_users(client: &Client, directory: &AccessReply) -> Vec<AffectedUser> {
    let is_admin =
        |roles: &[String]| roles.iter().any(|role| role == nodenomad_model::metadata::access::ADMIN);
    let users = directory.users.iter().filter(|user| !is_admin(&user.roles));
    let mut all_affected: Vec<AffectedUser> = users
        .map(|user| AffectedUser {
            name: user.name.clone(),
            id: None,
            keeps: if user.roles.is_empty() { "nothing".to_owned() } else { user.roles.join(" ") },
            silent_ms: None,
        })
        .collect();
    for (node, _) in client.members() {
        // The list is best effort, so unavailable nodes are skipped.
        let Ok(status) = client.node_status(node).await else { continue };
        for seen in status.nodes.iter().flat_map(|status| &status.clients) {
            let id = Some(key_id(&seen.key_hash));
            match all_affected.iter_mut().find(|affected| affected.id == id) {
                Some(affected) => affected.silent_ms = affected.silent_ms.min(Some(seen.silent_ms)),
                None => all_affected.push(AffectedUser {
                    name: seen.name.clone(),
                    id,
                    keeps: "nothing: it is not registered".to_owned(),
                    silent_ms: Some(seen.silent_ms),
                }),
            }
        }
    }
    all_affected
}

/// Formats the addresses and the CA fingerprint for a `nomad login` command.
pub fn login_target(client: &Client, reply: &AccessReply) -> String {
    format!("{} --ca {}", addresses(client), fingerprint(&reply.ca_der))
}
