//! Creates, replaces and removes roles, which are named sets of permissions with an optional rate limit.

use nodenomad_client::Client;
use nodenomad_model::metadata::access::{AccessError, Rule, built_in};
use nodenomad_model::wire::RoleRecord;
use nodenomad_net::wire::access_request::Body;
use nodenomad_net::wire::{Handover, RolePut, RoleRemove};
use nodenomad_view::access::{RoleView, ambiguity, roles, unescape_rule};
use nodenomad_view::escape;

use super::access::is_taken;
use super::error::{Error, ErrorKind};
use super::outcome::Outcome;
use super::request::{Request, only};
use super::users::with_handover_hint;

const LIST: &str = "nomad role ls";

#[derive(Clone)]
pub struct Definition {
    pub rules: Vec<Rule>,
    /// Limits the requests of each user with this role, at each node.
    pub requests_per_s: Option<u32>,
    /// Replaces the role if it exists.
    pub replace: bool,
}

/// Parses one rule for a role, in the syntax in which roles are listed.
pub fn parse_rule(role: &str, text: &[u8]) -> Result<Rule, Error> {
    let invalid = |cause: String| {
        Error::new(ErrorKind::Invalid, format!("cannot create the role {role}")).because(cause)
    };
    match Rule::parse(&unescape_rule(text)) {
        Err(error) => Err(invalid(error.to_string()).hint("nomad role add --help shows the syntax of rules")),
        // Usually the result of an unset shell variable.
        Ok(Rule { verb, prefix }) if prefix.is_empty() && text.ends_with(b":") => {
            let error = invalid(format!("`{verb}:` has an empty prefix, which would allow all keys"));
            Err(error.hint(format!("{verb}:PREFIX for some keys, or {verb} without a colon for all keys")))
        }
        Ok(rule) => match ambiguity(text) {
            Some((cause, hint)) => Err(Error {
                kind: ErrorKind::Refused,
                ..invalid(format!("`{}` {cause}", escape::value(text))).hint(hint)
            }),
            None => Ok(rule),
        },
    }
}

pub async fn put(
    client: &Client,
    name: &str,
    definition: Definition,
    handover: Option<Handover>,
    dry_run: bool,
) -> Result<Outcome<RoleView>, Error> {
    let Definition { rules, requests_per_s, replace } = definition;
    let what = format!("cannot create the role {name}");
    let role = RoleRecord {
        name: name.to_owned(),
        rules: rules.iter().map(Rule::to_wire).collect(),
        requests_per_s: requests_per_s.unwrap_or(0),
    };
    let sent = Request::access(Body::RolePut(RolePut { role: Some(role), replace, handover }), what)
        .dry_run(dry_run)
        .send_access(client)
        .await;
    if let Err(error) = &sent
        && !replace
        && is_taken(client, error, |all| all.roles.iter().any(|it| it.name == name)).await
    {
        let error = Error::new(ErrorKind::Taken, format!("the role {name} already exists"));
        return Err(error.hint("replace it with --replace or PUT, or choose another name"));
    }
    let (reply, outcome) = sent.map_err(with_handover_hint)?;
    let allowed: Vec<String> = rules.iter().map(describe).collect();
    let allows = (!allowed.is_empty()).then(|| format!("the role {name} allows: {}", allowed.join("; ")));
    let limits =
        requests_per_s.map(|limit| format!("the role {name} limits requests to {limit}/s per user and node"));
    let stored = only(roles(&reply.roles).into_iter().filter(|role| !role.built_in).collect(), "role", LIST)?;
    let summary = Vec::from_iter(allows.into_iter().chain(limits)).join("\n");
    Ok(outcome.with(summary, stored))
}

/// Removes a role that no user has.
pub async fn remove(client: &Client, name: &str) -> Result<Outcome, Error> {
    let request = Request::access(
        Body::RoleRemove(RoleRemove { name: name.to_owned() }),
        format!("cannot remove the role {name}"),
    );
    let hint = format!("nomad user revoke USER {name}, for each user who has the role");
    match request.hint(hint).list(LIST).send(client).await {
        Err(error) if error.is_not_found() && built_in(name).is_some() => {
            Err(Error { kind: ErrorKind::Refused, ..error }.because(AccessError::BuiltIn(name.to_owned())))
        }
        sent => Ok(sent?.1.with(format!("removed the role {name}"), ())),
    }
}

fn describe(rule: &Rule) -> String {
    match (rule.verb.takes_keys(), &rule.prefix[..]) {
        (false, _) => rule.verb.to_string(),
        (true, []) => format!("{} all keys", rule.verb),
        (true, prefix) => format!("{} keys that start with {}", rule.verb, escape::cell(prefix)),
    }
}
