//! `nomad role`: manages roles, which are named sets of permissions.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use clap::Subcommand;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::CommandResult;
use crate::user::NewOwner;
use nodenomad_admin::{access, roles};
use nodenomad_view::access::RoleView;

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
        /// access. In a prefix, \\ is a backslash, and \xNN is any byte
        #[arg(required_unless_present = "rate_limit", value_name = "RULE")]
        rules: Vec<OsString>,
        /// Limit each user with this role to N requests per second at each node. If several of a
        /// user's roles have a limit, the highest applies
        #[arg(long, value_name = "N", value_parser = parse_rate_limit)]
        rate_limit: Option<u32>,
        /// Replace an existing role; this affects all users who have it
        #[arg(long)]
        replace: bool,
        #[command(flatten)]
        new_owner: NewOwner,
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
            Role::Add { name, rules, rate_limit, replace, new_owner } => {
                // Reject invalid rules before connecting.
                let rules: Result<_, _> =
                    rules.iter().map(|rule| roles::parse_rule(&name, rule.as_bytes())).collect();
                let definition = roles::Definition { rules: rules?, requests_per_s: rate_limit, replace };
                let client = session::connect(global).await?;
                if !new_owner
                    .apply(&ui, |handover| roles::put(&client, &name, definition.clone(), handover, false))
                    .await?
                {
                    return Ok(Exit::No);
                }
                ui.note(&format!("to assign it to a user: nomad user grant USER {name}"));
            }
            Role::Ls => {
                let directory = access::directory(&session::connect(global).await?).await?;
                let views = nodenomad_view::access::roles(&directory.roles);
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
            Role::Rm { name } => ui.report(roles::remove(&session::connect(global).await?, &name).await?),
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
