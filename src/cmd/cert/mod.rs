//! `nomad cert`: lists and revokes the credentials of users and nodes.

mod authority;

use clap::Subcommand;

use crate::access;
use crate::cluster::global::Global;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::format;
use crate::output::ui::Ui;
use nodenomad_admin::certs;
use nodenomad_client::Client;
use nodenomad_net::wire::AccessReply;
use nodenomad_net::wire::credential_revoke::Whose;
use nodenomad_view::access::{CredentialView, credential, revocation_target};

/// The number of characters of an ID that the table shows. This prefix is enough to identify a credential.
const SHORT_ID_CHARS: usize = 12;

/// List and revoke credentials, and manage the CA
#[derive(Debug, Subcommand)]
pub enum Cert {
    /// List valid certificates, tokens and passwords (no secrets)
    Ls,
    /// Revoke credentials immediately
    ///
    /// Revokes all credentials of a user or node, or a single credential by its ID. Within one second, every
    /// node rejects the credentials and closes the connections that use them. After revoking a node, run
    /// nomad node remove to rebuild its replicas on other nodes.
    Revoke {
        /// User name, node such as n3, or credential ID from `cert ls`
        #[arg(value_name = "NAME|NODE|ID")]
        whose: String,
    },
    /// Print the CA certificates that TLS clients need
    ///
    /// The first is the cluster CA. The second is the gateway CA, for clients that lack Ed25519, such as browsers. Neither
    /// is secret. Save both in one file, for example for redis-cli --tls --cacert FILE.
    #[command(add = crate::input::effect::ReadOnly)]
    Ca,
    /// Replace the cluster's certificate authority (CA)
    ///
    /// Use this if the CA key may be compromised, for example after a node's disk was stolen. Service is not
    /// interrupted: nodes renew their certificates first, then clients. Certificates signed by the old CA
    /// stay valid for the lifetime of a client certificate. Export SDK contexts again within that time.
    /// REST and Redis clients must trust the file from `nomad cert ca`, not only the CA of an SDK context.
    RotateCa {
        /// After a rotation, stop trusting the old CA now. Clients renew their certificates when they next
        /// connect, but SDK contexts from before the rotation stop working and must be exported again
        #[arg(long)]
        now: bool,
    },
}

impl Cert {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        if let Cert::Ca = self {
            return authority::print(&ui, global).await;
        }
        let client = session::connect(global).await?;
        if let Cert::RotateCa { now } = self {
            return authority::rotate(&ui, &client, now).await;
        }
        let directory = nodenomad_admin::access::directory(&client).await?;
        match self {
            Cert::Ls => {
                let views: Vec<CredentialView> = directory.credentials.iter().map(credential).collect();
                ui.list(&views, &["ID", "OWNER", "KIND", "CREATED", "EXPIRES"], row, |view| view.id.clone())?;
                access::warn_if_not_enforced(&ui, &directory);
                Ok(Exit::Done)
            }
            Cert::Revoke { whose } => revoke(&ui, &client, &directory, &whose).await,
            Cert::Ca | Cert::RotateCa { .. } => unreachable!("handled above"),
        }
    }
}

async fn revoke(ui: &Ui, client: &Client, directory: &AccessReply, input: &str) -> CommandResult {
    let whose = resolve_target(directory, input)?;
    if !ui.confirm(&format!("Revoke the credentials of {input}?"))? {
        return Ok(Exit::No);
    }
    ui.report(certs::revoke(client, input, whose).await?);
    Ok(Exit::Done)
}

/// Resolves an argument to a user, a node or a credential ID. A unique prefix of an ID is accepted.
fn resolve_target(directory: &AccessReply, input: &str) -> Result<Whose, Failure> {
    if input.is_empty() {
        return Err(Failure::usage("the user, node or ID is empty").hint("nomad cert ls"));
    }
    if let Some(whose) = revocation_target(directory, input) {
        return Ok(whose);
    }
    let mut ids =
        directory.credentials.iter().map(|credential| &credential.id).filter(|id| id.starts_with(input));
    match (ids.next(), ids.next()) {
        (Some(id), None) => Ok(Whose::Id(id.clone())),
        (Some(_), Some(_)) => Err(Failure::usage(format!("several IDs start with `{input}`"))
            .hint("rerun with a longer prefix of the ID")),
        _ => Err(Failure::new(Exit::No, format!("there is no user, node or credential ID `{input}`"))
            .hint("nomad cert ls")),
    }
}

fn row(view: &CredentialView) -> Vec<String> {
    let ends = match view.expires_at_ms {
        0 => "never".to_owned(),
        ms => format::datetime(ms),
    };
    let id = view.id.chars().take(SHORT_ID_CHARS).collect();
    vec![id, view.whose.clone(), view.kind.to_owned(), format::datetime(view.created_at_ms), ends]
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::wire::{CredentialRecord, UserRecord};

    #[test]
    fn revoke_target_is_a_user_a_node_or_an_id_prefix() {
        let credential = |id: &str| CredentialRecord { id: id.to_owned(), ..CredentialRecord::default() };
        let directory = AccessReply {
            users: vec![UserRecord { name: "ann".to_owned(), ..UserRecord::default() }],
            credentials: vec![credential("ab12"), credential("ab34")],
            ..AccessReply::default()
        };
        assert_eq!(resolve_target(&directory, "ann").unwrap(), Whose::User("ann".to_owned()));
        assert_eq!(resolve_target(&directory, "n3").unwrap(), Whose::Node(3));
        assert_eq!(resolve_target(&directory, "ab3").unwrap(), Whose::Id("ab34".to_owned()));
        assert_eq!(resolve_target(&directory, "ab").unwrap_err().exit, Exit::Usage);
        assert_eq!(resolve_target(&directory, "bob").unwrap_err().exit, Exit::No);
        assert_eq!(resolve_target(&directory, "").unwrap_err().exit, Exit::Usage);
    }
}
