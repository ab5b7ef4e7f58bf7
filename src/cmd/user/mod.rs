//! `nomad user`: manages users, their roles and their credentials.

mod secrets;
mod new_owner;

pub use new_owner::NewOwner;

use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use nodenomad_admin::certs;
use nodenomad_admin::users::{self, RoleChange};
use nodenomad_client::{Client, private_file};
use nodenomad_net::identity::certificate_expiry_ms;
use nodenomad_view::access::{UserView, user};
use serde::Serialize;

use crate::access;
use crate::cluster::context_file::{Context, reserve};
use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::path_arg::path_parser;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::ui::Ui;
use crate::output::{format, table};

/// Manage users, their roles and their credentials
#[derive(Debug, Subcommand)]
pub enum User {
    /// Add a user
    ///
    /// A new user needs a role to do anything, and a credential to authenticate. Issue a certificate with
    /// nomad user cert NAME.
    Add {
        /// User name (characters: a-z 0-9 . _ -)
        name: String,
        /// Role to grant; can be repeated. `nomad role ls` lists the roles
        #[arg(long, value_name = "ROLE")]
        role: Vec<String>,
    },
    /// List users and their roles
    Ls,
    /// Remove a user and all their credentials
    Rm {
        /// User name
        name: String,
        #[command(flatten)]
        new_owner: NewOwner,
    },
    /// Grant roles to a user
    Grant {
        /// User name
        name: String,
        /// Roles to grant
        #[arg(required = true, value_name = "ROLE")]
        roles: Vec<String>,
    },
    /// Revoke roles from a user
    ///
    /// To block the user immediately, revoke their credentials with nomad cert revoke NAME.
    Revoke {
        /// User name
        name: String,
        /// Roles to revoke
        #[arg(required = true, value_name = "ROLE")]
        roles: Vec<String>,
        #[command(flatten)]
        new_owner: NewOwner,
    },
    /// Make a user the owner of a view or a backup
    ///
    /// Views, the backup schedule and the backup log run only while their owner has the permissions that they need.
    /// Work that has stopped resumes, with the same target or location. nomad status lists the work that needs an owner.
    Assign {
        /// User name
        name: String,
        /// view:NAME, feed:NAME, backup-schedule or backup-log
        work: String,
    },
    /// Issue a certificate for a user, as a context file
    ///
    /// Anyone who has the file can act as that user, from any machine: nomad -c FILE kv get KEY. The private
    /// key is generated on this machine and is never sent to the cluster.
    Cert {
        /// User name
        name: String,
        /// Fixed lifetime without renewal, such as 12h [default: renewed automatically while in use]
        #[arg(long, value_parser = format::parse_duration)]
        ttl: Option<Duration>,
        /// File to write [default: NAME.toml, or NAME.pem with --pem]
        #[arg(long, value_name = "FILE", value_parser = path_parser())]
        file: Option<PathBuf>,
        /// Write the certificate, CA and key as PEM, for other clients such as Redis clients. They do not
        /// renew the certificate
        #[arg(long)]
        pem: bool,
    },
    /// Create a login token for a user, which is shown only once
    ///
    /// A person or a program can authenticate with the token. With -o raw, prints only the token.
    Token {
        /// User name
        name: String,
        /// How long the token is valid
        #[arg(long, default_value = "30d", value_parser = format::parse_duration)]
        ttl: Duration,
    },
    /// Set a user's password
    ///
    /// The password is prompted for twice, or read as one line from standard input. Sessions that used the
    /// old password are closed.
    ///
    /// Users without the `access` permission can change their own password. They enter the current one first.
    Password {
        /// User name
        name: String,
    },
}

#[derive(Serialize)]
struct CertificateView {
    user: String,
    file: String,
    expires_at_ms: u64,
}

impl User {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let command = match self {
            User::Cert { name, ttl, file, pem } => {
                let output_format = if pem { CertificateFormat::Pem } else { CertificateFormat::Context };
                return certificate(global, &ui, name, ttl, file, output_format).await;
            }
            User::Token { name, ttl } => return secrets::token(global, name, ttl).await,
            User::Password { name } => return secrets::password(global, name).await,
            command => command,
        };
        let client = session::connect(global).await?;
        match command {
            User::Add { name, role } => {
                ui.report(users::add(&client, &name, role, false).await?);
                ui.note(&format!("to issue a certificate: nomad user cert {name}"));
            }
            User::Ls => list(&ui, &client).await?,
            User::Rm { name, new_owner } => {
                if !ui.confirm(&format!("Remove user {name} and all their credentials?"))?
                    || !new_owner
                        .apply(&ui, |handover| users::remove(&client, &name, handover, false))
                        .await?
                {
                    return Ok(Exit::No);
                }
            }
            User::Grant { name, roles: grant } => {
                let change = RoleChange { grant, revoke: Vec::new() };
                ui.report(users::change_roles(&client, &name, change, None, false).await?);
            }
            User::Revoke { name, roles, new_owner } => {
                let change = || RoleChange { grant: Vec::new(), revoke: roles.clone() };
                if !new_owner
                    .apply(&ui, |handover| users::change_roles(&client, &name, change(), handover, false))
                    .await?
                {
                    return Ok(Exit::No);
                }
            }
            User::Assign { name, work } => ui.report(users::assign(&client, &name, &work).await?),
            User::Cert { .. } | User::Token { .. } | User::Password { .. } => {
                unreachable!("handled above")
            }
        }
        Ok(Exit::Done)
    }
}

async fn list(ui: &Ui, client: &Client) -> Result<(), Failure> {
    let mut directory = nodenomad_admin::access::directory(client).await?;
    if directory.users.iter().filter_map(|record| record.limit).any(|limit| limit.expires_at_ms.is_some()) {
        // Limits expire by the nodes' wall clocks.
        let snapshot =
            client.fresh_snapshot().await.or_fail(|| "cannot read the cluster's time".to_owned())?;
        let now_ms = snapshot.at().ms().saturating_sub(client.time_lead_ms());
        for record in &mut directory.users {
            record.limit.take_if(|limit| limit.expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms));
        }
    }
    let views: Vec<_> = directory.users.iter().map(|it| user(it, &directory.credentials)).collect();
    let row = |user: &UserView| {
        let until = user.limit_expires_at_ms.map(|at_ms| format!(" until {}", format::datetime(at_ms)));
        vec![
            user.name.clone(),
            user.roles.join(" "),
            format::datetime(user.created_at_ms),
            user.credentials.to_string(),
            user.limit_per_s.map_or("-".to_owned(), |rate| format!("{rate}/s{}", until.unwrap_or_default())),
        ]
    };
    ui.list(&views, &["NAME", "ROLES", "ADDED", ">CREDENTIALS", "LIMIT"], row, |user| user.name.clone())?;
    access::warn_if_not_enforced(ui, &directory);
    Ok(())
}

/// The file format in which a certificate is written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CertificateFormat {
    Context,
    Pem,
}

async fn certificate(
    global: &Global,
    ui: &Ui,
    name: String,
    ttl: Option<Duration>,
    file: Option<PathBuf>,
    output_format: CertificateFormat,
) -> CommandResult {
    let extension = if output_format == CertificateFormat::Pem { "pem" } else { "toml" };
    let file = file.unwrap_or_else(|| PathBuf::from(format!("{name}.{extension}")));
    let target = global.target()?;
    let client = session::connect(global).await?;
    reserve(&file)?;
    let new = certs::NewCertificate { ttl_ms: ttl.map_or(0, |ttl| ttl.as_millis() as u64), csr_der: None };
    let written = certs::issue(&client, &name, new).await.map_err(Failure::from).and_then(|issued| {
        let (_, identity) = ui.warned(issued);
        if output_format == CertificateFormat::Pem {
            let written = private_file::write(&file, identity.to_pem().as_bytes());
            return written.or_fail(|| format!("cannot write {}", file.display())).map(|()| identity);
        }
        let context = Context {
            name: name.clone(),
            cluster_id: client.map().cluster_id.clone(),
            endpoints: session::members(&client),
            timeout: target.context.timeout.clone(),
            ..Context::default()
        };
        session::with_identity(context, &identity).write(&file)?;
        Ok(identity)
    });
    let identity = written.inspect_err(|_| _ = std::fs::remove_file(&file))?;
    let expires_at_ms = certificate_expiry_ms(&identity.cert_der).unwrap_or_default();
    let view = CertificateView { user: name, file: file.display().to_string(), expires_at_ms };
    let page = || {
        table::pairs(&[
            ("user", view.user.clone()),
            ("file", view.file.clone()),
            ("valid until", format::datetime(view.expires_at_ms)),
            ("use it with", usage_example(&view.file, output_format)),
        ])
    };
    ui.show(&view, page, || view.file.clone())?;
    Ok(Exit::Done)
}

fn usage_example(file: &str, output_format: CertificateFormat) -> String {
    match output_format {
        CertificateFormat::Context => format!("nomad -c {file} kv get KEY"),
        CertificateFormat::Pem => {
            format!("redis-cli --tls --cacert {file} --cert {file} --key {file} -h HOST -p PORT")
        }
    }
}
