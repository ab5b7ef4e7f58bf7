//! `nomad access`: turns permission enforcement on and off, and explains authorization decisions.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use clap::Subcommand;
use nodenomad_admin::access;
use nodenomad_client::Client;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::access::directory::key_id;
use nodenomad_net::identity::{key_hash, pem};
use nodenomad_net::wire::AccessReply;
use nodenomad_view::access::AffectedUser;

use crate::cluster::context_file::Context;
use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::path_arg::path_parser;
use crate::input::unlock_keys::UnlockKeyArgs;
use crate::output::exit::Exit;
use crate::output::failure::CommandResult;
use crate::output::format;
use crate::output::ui::Ui;
use crate::rescue;

/// Check and enforce permissions
#[derive(Debug, Subcommand)]
pub enum Access {
    /// Explain why a user is allowed or denied an operation
    ///
    /// Exits with code 1 if the operation is denied.
    #[command(add = crate::input::effect::ReadOnly)]
    Why {
        /// User to check, or - for yourself
        user: String,
        /// Permission to check: read, write, monitor, operate, config or access
        #[arg(value_parser = parse_verb)]
        verb: Verb,
        /// Key to read or write [default: all keys]
        key: Option<OsString>,
    },
    /// Turn on permission enforcement
    ///
    /// Without enforcement, every certificate of the cluster grants full access. This command first lists the
    /// users who would lose permissions. New clusters enforce permissions from the start.
    Enforce {
        /// Only list the users who would lose permissions
        #[arg(long)]
        dry_run: bool,
    },
    /// Turn off enforcement: give every certificate full access
    Open,
    /// Regain administrator access using a node's data directory
    ///
    /// Use this when no user with the access permission has a valid certificate. The node must be running.
    /// Issues a certificate with full access that is valid for one hour, and changes no other permissions.
    /// The rescue is recorded in the nodes' logs and shown by nomad audit.
    Rescue {
        /// Data directory of a node on this machine
        #[arg(long, value_name = "DIR", value_parser = path_parser())]
        data: PathBuf,
        /// Context file to write [default: rescue.toml]
        #[arg(long, value_name = "FILE", value_parser = path_parser())]
        file: Option<PathBuf>,
        #[command(flatten)]
        keys: UnlockKeyArgs,
    },
}

fn parse_verb(text: &str) -> Result<Verb, String> {
    Verb::from_name(text).ok_or_else(|| format!("expected one of {}", Verb::ALL.map(Verb::name).join(", ")))
}

impl Access {
    pub async fn run(self, global: &Global) -> CommandResult {
        if let Access::Rescue { data, file, keys } = self {
            return rescue::rescue(global, &data, file, &keys.read().await?).await;
        }
        let ui = global.ui();
        let client = session::connect(global).await?;
        match self {
            Access::Rescue { .. } => unreachable!("handled above"),
            Access::Why { user, verb, key } => why(&ui, &client, user, verb, key).await,
            Access::Enforce { dry_run } => {
                let own_certificate = own_certificate_id(&global.target()?.context);
                enforce(&ui, &client, own_certificate, dry_run).await
            }
            Access::Open => {
                if !ui.confirm("Give every certificate of this cluster full access?")? {
                    return Ok(Exit::No);
                }
                ui.warned(access::open(&client).await?);
                Ok(Exit::Done)
            }
        }
    }
}

async fn why(ui: &Ui, client: &Client, user: String, verb: Verb, key: Option<OsString>) -> CommandResult {
    let user = if user == "-" { String::new() } else { user };
    let key = key.unwrap_or_default().as_bytes().to_vec();
    let view = access::why(client, user, verb, key.into()).await?;
    let page = || match view.enforced {
        true => view.because.clone(),
        false => format!(
            "permissions are not enforced, so everything is allowed; with enforcement: {}",
            view.because
        ),
    };
    ui.show(&view, page, || view.because.clone())?;
    Ok(if view.allowed { Exit::Done } else { Exit::No })
}

async fn enforce(ui: &Ui, client: &Client, own_certificate: Option<String>, dry_run: bool) -> CommandResult {
    let Some(mut users) = access::preview_enforcement(client).await? else {
        ui.note("permissions are already enforced");
        return Ok(Exit::Done);
    };
    // The caller who turns on enforcement keeps full access.
    users.retain(|affected| affected.id.is_none() || affected.id != own_certificate);
    let row = |affected: &AffectedUser| {
        let last =
            affected.silent_ms.map(|ms| format!("{} ago", format::format_duration(ms))).unwrap_or_default();
        vec![affected.name.clone(), affected.id.clone().unwrap_or_default(), last, affected.keeps.clone()]
    };
    if !users.is_empty() {
        ui.list(&users, &["LOSES PERMISSIONS", "CERTIFICATE", "LAST SEEN", "KEEPS"], row, |affected| {
            affected.name.clone()
        })?;
    }
    if dry_run {
        ui.note(&format!("{} would lose permissions; nothing was changed", users.len()));
        return Ok(Exit::Done);
    }
    if !ui.confirm("Enforce permissions from now on?")? {
        return Ok(Exit::No);
    }
    ui.report(access::enforce(client).await?);
    ui.note("your certificate has the admin role; to undo this, run nomad access open");
    Ok(Exit::Done)
}

/// Returns the credential ID of a context's certificate.
fn own_certificate_id(context: &Context) -> Option<String> {
    let certificates = pem::certificates(context.cert.as_ref()?).ok()?;
    Some(key_id(&key_hash(certificates.first()?).ok()?))
}

/// Warns if permissions are not enforced, because roles then have no effect.
pub fn warn_if_not_enforced(ui: &Ui, directory: &AccessReply) {
    if !directory.enforced {
        ui.warn("permissions are not enforced: every certificate has full access (see nomad access enforce)");
    }
}
