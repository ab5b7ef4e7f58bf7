//! `nomad role`: manages roles, which are named sets of permissions.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use clap::Subcommand;

use crate::access;
use crate::cluster::global::Global;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use nodenomad_client::Client;
use nodenomad_model::access::Rule;
use nodenomad_model::version::RATE_LIMITS_SINCE;
use nodenomad_model::wire::RoleRecord;
use nodenomad_net::wire::access_request::Body;
use nodenomad_net::wire::{RolePut, RoleRemove};
use nodenomad_tui::escape;
use nodenomad_view::access::{RoleView, empty_prefix, roles};

/// Create, list and remove roles (sets of permissions)
#[derive(Debug, Subcommand)]
pub enum Role {
    /// Create a role
    ///
    ///   nomad role add shop read:shop/ write:shop/orders/
    ///   nomad role add watcher monitor read
    ///   nomad role add throttled --rate-limit 100
    #[command(verbatim_doc_comment)]
    Add {
        /// Name of the role (characters: a-z 0-9 . _ -)
        name: String,
        /// Permissions: read:PREFIX or write:PREFIX (omit :PREFIX for all keys), monitor, operate, config,
        /// access
        #[arg(required_unless_present = "rate_limit", value_name = "RULE")]
        rules: Vec<OsString>,
        /// Limit each user with this role to N REST and gRPC requests per second at each node. If several of a
        /// user's roles have a limit, the highest applies
        #[arg(long, value_name = "N", value_parser = parse_rate_limit)]
        rate_limit: Option<u32>,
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

impl Role {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        match self {
            Role::Add { name, rules, rate_limit, replace } => {
                // Reject invalid rules before connecting.
                let rules = rules.iter().map(|rule| parse_rule(&name, rule.as_bytes()));
                let rules = rules.collect::<Result<Vec<_>, _>>()?;
                rules.iter().filter_map(probable_mistake).for_each(|warning| ui.warn(&warning));
                let client = session::connect(global).await?;
                if rate_limit.is_some() {
                    check_rate_limits_exist(&client, &name).await?;
                }
                let role = RoleRecord {
                    name: name.clone(),
                    rules: rules.iter().map(Rule::to_wire).collect(),
                    requests_per_s: rate_limit.unwrap_or(0),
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
                if !allowed.is_empty() {
                    ui.note(&format!("the role {name} allows: {}", allowed.join("; ")));
                }
                if let Some(limit) = rate_limit {
                    ui.note(&format!("the role {name} limits REST and gRPC to {limit}/s per user and node"));
                }
                ui.note(&format!("to assign it to a user: nomad user grant USER {name}"));
            }
            Role::Ls => {
                let directory = access::list(&session::connect(global).await?).await?;
                let views = roles(&directory.roles);
                let has_limits = views.iter().any(|role| role.requests_per_s.is_some());
                let row = |role: &RoleView| {
                    let limit = role.requests_per_s.map_or("-".to_owned(), |limit| format!("{limit}/s"));
                    let cells = [role.name.clone(), role.rules.join(" ")].into_iter();
                    cells.chain(has_limits.then_some(limit)).chain([role.meaning.to_owned()]).collect()
                };
                let header: &[&str] =
                    if has_limits { &["NAME", "ALLOWS", ">LIMIT", ""] } else { &["NAME", "ALLOWS", ""] };
                ui.list(&views, header, row, |role| role.name.clone())?;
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

fn parse_rate_limit(text: &str) -> Result<u32, String> {
    match text.strip_suffix("/s").unwrap_or(text).parse() {
        Ok(0) => Err("it must be at least 1; omit --rate-limit for no limit".to_owned()),
        Ok(limit) => Ok(limit),
        Err(_) => Err("expected a whole number of requests per second, such as 100".to_owned()),
    }
}

/// A node of an older release would ignore the limit, and create the role without it.
async fn check_rate_limits_exist(client: &Client, role: &str) -> Result<(), Failure> {
    let what = || format!("cannot create the role {role}");
    match client.cluster_version().await.or_fail(what)? {
        Some(version) if version >= RATE_LIMITS_SINCE => Ok(()),
        _ => Err(Failure::usage(what())
            .because(format!("rate limits require cluster version {RATE_LIMITS_SINCE}"))
            .hint("nomad upgrade")),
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
            .because(empty_prefix(verb.name()))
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
