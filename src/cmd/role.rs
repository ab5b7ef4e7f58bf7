//! `nomad role`: manages roles, which are named sets of permissions.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use clap::Subcommand;
use serde::Serialize;

use crate::access;
use crate::cluster::global::Global;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::format;
use nodenomad_model::access::{BUILT_IN, Rule, built_in};
use nodenomad_model::wire::RoleRecord;
use nodenomad_net::wire::access_request::Body;
use nodenomad_net::wire::{RolePut, RoleRemove};
use nodenomad_tui::escape;

/// Create, list and remove roles (sets of permissions)
#[derive(Debug, Subcommand)]
pub enum Role {
    /// Create a role
    ///
    ///   nomad role add shop read:shop/ write:shop/orders/
    ///   nomad role add watcher monitor read
    #[command(verbatim_doc_comment)]
    Add {
        /// Name of the role (characters: a-z 0-9 . _ -)
        name: String,
        /// Permissions: read:PREFIX or write:PREFIX (omit :PREFIX for all keys), monitor, operate, config,
        /// access
        #[arg(required = true, value_name = "RULE")]
        rules: Vec<OsString>,
        /// Replace an existing role; this affects all users who have it
        #[arg(long)]
        replace: bool,
    },
    /// List roles and their permissions
    Ls,
    /// Remove a role that no user has
    Rm {
        /// Name of the role
        name: String,
    },
}

#[derive(Serialize)]
struct RoleView {
    name: String,
    rules: Vec<String>,
    /// Whether the role is predefined and cannot be changed.
    built_in: bool,
    #[serde(skip)]
    meaning: &'static str,
}

impl Role {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        match self {
            Role::Add { name, rules, replace } => {
                // Reject invalid rules before connecting.
                let rules = rules.iter().map(|rule| parse_rule(&name, rule.as_bytes()));
                let rules = rules.collect::<Result<Vec<_>, _>>()?;
                rules.iter().filter_map(probable_mistake).for_each(|warning| ui.warn(&warning));
                let client = session::connect(global).await?;
                let role = RoleRecord {
                    name: name.clone(),
                    rules: rules.iter().map(Rule::to_wire).collect(),
                    requests_per_s: 0,
                };
                let body = Body::RolePut(RolePut { role: Some(role), replace });
                let created =
                    access::request(&client, body, || format!("cannot create the role {name}")).await;
                if let Err(failure) = &created
                    && !replace
                    && access::is_taken(&client, failure, |all| all.roles.iter().any(|it| it.name == name))
                        .await
                {
                    return Err(Failure::new(Exit::Conflict, format!("the role {name} already exists"))
                        .hint("add --replace, or choose another name"));
                }
                created?;
                let allowed: Vec<String> = rules.iter().map(describe).collect();
                ui.note(&format!("the role {name} allows: {}", allowed.join("; ")));
                ui.note(&format!("to assign it to a user: nomad user grant USER {name}"));
            }
            Role::Ls => {
                let directory = access::list(&session::connect(global).await?).await?;
                let views = views(&directory.roles);
                let row =
                    |role: &RoleView| vec![role.name.clone(), role.rules.join(" "), role.meaning.to_owned()];
                ui.list(&views, &["NAME", "ALLOWS", ""], row, |role| role.name.clone())?;
            }
            Role::Rm { name } => {
                let client = session::connect(global).await?;
                let body = Body::RoleRemove(RoleRemove { name: name.clone() });
                let removed =
                    access::request(&client, body, || format!("cannot remove the role {name}")).await;
                removed.map_err(|failure| {
                    let hint = format!("nomad user revoke USER {name}, for each user who has the role");
                    failure.hint_or_list("nomad role ls", hint)
                })?;
                ui.note(&format!("removed the role {name}"));
            }
        }
        Ok(Exit::Done)
    }
}

fn parse_rule(role: &str, text: &[u8]) -> Result<Rule, Failure> {
    let failure = || Failure::usage(format!("cannot create the role {role}"));
    let rule = Rule::parse(text).map_err(|error| {
        failure().because(error.to_string()).hint("nomad role add --help shows the syntax of rules")
    })?;
    // Usually the result of an unset shell variable.
    if rule.prefix.is_empty() && text.ends_with(b":") {
        let verb = rule.verb;
        return Err(failure()
            .because(format!("`{verb}:` has an empty prefix, which would allow all keys"))
            .hint(format!("{verb}:PREFIX for some keys, or {verb} without a colon for all keys")));
    }
    Ok(rule)
}

/// A warning for a prefix that is valid, but looks like a pattern or a list of rules.
fn probable_mistake(rule: &Rule) -> Option<String> {
    let prefix = escape::cell(&rule.prefix);
    let starts_a_rule = |part: &[u8]| Rule::parse(part.trim_ascii()).is_ok();
    if rule.prefix.split(|byte| b", ".contains(byte)).skip(1).any(starts_a_rule) {
        Some(format!("`{prefix}` is one prefix; pass each rule as a separate argument"))
    } else {
        rule.prefix
            .contains(&b'*')
            .then(|| format!("the * in `{prefix}` is a literal character, not a wildcard"))
    }
}

fn describe(rule: &Rule) -> String {
    match (rule.verb.takes_keys(), &rule.prefix[..]) {
        (false, _) => rule.verb.to_string(),
        (true, []) => format!("{} all keys", rule.verb),
        (true, prefix) => format!("{} keys that start with {}", rule.verb, escape::cell(prefix)),
    }
}

fn views(custom_roles: &[RoleRecord]) -> Vec<RoleView> {
    let built_in_roles = BUILT_IN.iter().map(|(name, _, meaning)| RoleView {
        name: (*name).to_owned(),
        rules: built_in(name).unwrap_or_default().iter().map(Rule::to_string).collect(),
        built_in: true,
        meaning,
    });
    let custom_roles = custom_roles.iter().map(|role| RoleView {
        name: role.name.clone(),
        rules: role.rules.iter().map(format::rule).collect(),
        built_in: false,
        meaning: "custom role",
    });
    built_in_roles.chain(custom_roles).collect()
}
