//! `nomad context export --sdk`: prints a context for the Go, Python and TypeScript SDKs.
//!
//! The SDKs connect to the gRPC gateways and authenticate with a token, so the exported context has the gateway
//! addresses, the gateway CA and a new token. It never contains the private key of the context that was used to
//! create it. The token is created last, so that a failed export leaves no credential behind.

use std::path::PathBuf;
use std::time::Duration;

use nodenomad_admin::{certs, tokens};
use nodenomad_client::{Client, private_file};
use nodenomad_net::identity::pem;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::cluster::context_file::{self, Context};
use crate::cluster::global::{Global, parse_endpoint};
use crate::cluster::{gateways, session};
use crate::input::path_arg::path_parser;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::format;
use crate::output::ui::Ui;

/// How long to wait for the HTTP address of a node that has just started for the first time.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(3);
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Print a context for the Go, Python and TypeScript SDKs
///
/// The context has the nodes' gateway addresses, the gateway CA and a new token,
/// but no private key. Creating the token needs the access permission.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Export {
    /// Export the context in the format of the SDKs
    #[arg(long, required = true)]
    sdk: bool,
    /// User for whom the token is created [default: your own user]
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// How long the token is valid
    #[arg(long, default_value = "30d", value_parser = format::parse_duration)]
    ttl: Duration,
    /// Write a new file that only you can read, instead of printing the context
    #[arg(long, value_name = "FILE", value_parser = path_parser())]
    file: Option<PathBuf>,
    /// Gateway address to export, such as a forwarded port; repeatable [default: the nodes' addresses]
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_endpoint)]
    gateway: Vec<String>,
    /// For nodes with --tls-cert: trust the CA in this PEM file
    #[arg(long, value_name = "FILE", value_parser = path_parser())]
    gateway_ca: Option<PathBuf>,
    /// For nodes with --tls-cert from a public CA: trust the system's CAs
    #[arg(long, conflicts_with = "gateway_ca")]
    system_roots: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct SdkContext {
    #[serde(flatten)]
    cluster: Context,
    gateways: Vec<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    tls: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    gateway_ca: Option<String>,
}

#[derive(Serialize)]
struct ExportView {
    /// The text of the context. Absent if it was written to a file.
    #[serde(skip_serializing_if = "Option::is_none")]
    context: Option<String>,
    gateways: Vec<String>,
    /// Absent for an insecure cluster.
    #[serde(flatten)]
    token: Option<TokenView>,
}

#[derive(Serialize)]
struct TokenView {
    user: String,
    token_id: String,
    expires_at_ms: u64,
}

impl Export {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let context = global.target()?.context;
        if context.insecure && (self.user.is_some() || self.gateway_ca.is_some() || self.system_roots) {
            return Err(Failure::usage("this cluster uses neither tokens nor TLS")
                .because("it was started with --insecure")
                .hint("nomad context export --sdk"));
        }
        if self.user.is_none() && context.identity().is_ok() && context.user_name().is_none() {
            return Err(Failure::usage("the exported context needs a user")
                .because("this command authenticates with the key of a node")
                .hint("nomad context export --sdk --user NAME"));
        }
        let given_ca = self.gateway_ca.as_deref().map(gateways::read_authorities).transpose()?;
        let client = session::connect(global).await?;
        let gateways = match self.gateway.is_empty() {
            true => gateway_addresses(&ui, &client).await?,
            false => self.gateway.clone(),
        };
        let authorities = match given_ca {
            None if !context.insecure && !self.system_roots => Some(vec![gateway_ca(&client).await?]),
            given => given,
        };
        let mut exported = SdkContext {
            // Lists the fields, so that a secret that is added to `Context` is not exported.
            cluster: Context {
                name: context.name.clone(),
                cluster_id: client.map().cluster_id.clone(),
                endpoints: session::members(&client),
                insecure: context.insecure,
                timeout: context.timeout.clone(),
                ..Context::default()
            },
            gateways,
            tls: self.system_roots,
            token: None,
            gateway_ca: authorities
                .map(|all| all.iter().map(|der| pem::encode("CERTIFICATE", der)).collect()),
        };
        self.file.as_deref().map(context_file::reserve).transpose()?;
        let mut token = None;
        if let Some(user) = self.user.or_else(|| gateways::user_of(&context)) {
            let created = create_token(&ui, &client, user, self.ttl).await;
            if let (Err(_), Some(file)) = (&created, &self.file) {
                let _ = std::fs::remove_file(file);
            }
            (exported.token, token) = Some(created?).unzip();
        }
        let text = toml::to_string_pretty(&exported).expect("plain fields always serialize");
        let mut view = ExportView { context: None, gateways: exported.gateways, token };
        match &self.file {
            Some(file) => {
                private_file::write(file, text.as_bytes())
                    .or_fail(|| format!("cannot write {}", file.display()))
                    .map_err(Failure::after_changes)?;
                ui.show(&view, || format!("wrote {}", file.display()), || file.display().to_string())?;
            }
            None => {
                view.context = Some(text.clone());
                let text = || text.trim_end().to_owned();
                ui.show(&view, text, text)?;
            }
        }
        if let Some(TokenView { user, token_id, expires_at_ms }) = view.token {
            ui.note(&format!("the token of {user} is valid until {}", format::datetime(expires_at_ms)));
            ui.note(&format!("to revoke it: nomad cert revoke {token_id}"));
        }
        Ok(Exit::Done)
    }
}

async fn gateway_addresses(ui: &Ui, client: &Client) -> Result<Vec<String>, Failure> {
    let deadline = Instant::now() + ADDRESS_TIMEOUT;
    loop {
        let map = client.refresh().await.or_fail(|| "cannot fetch the shard map".to_owned())?;
        let addresses = gateways::addresses(&map);
        if addresses.len() == map.members().count() {
            return Ok(addresses);
        }
        if Instant::now() >= deadline {
            if addresses.is_empty() {
                return Err(gateways::no_address_failure());
            }
            ui.warn("some nodes have not reported an HTTP address, and are left out");
            return Ok(addresses);
        }
        sleep(ADDRESS_POLL_INTERVAL).await;
    }
}

/// Returns only the gateway CA, because some gRPC libraries cannot use the cluster CA's Ed25519 key.
async fn gateway_ca(client: &Client) -> Result<Vec<u8>, Failure> {
    Ok(certs::gateway_authority(client).await?.to_vec())
}

async fn create_token(
    ui: &Ui,
    client: &Client,
    user: String,
    ttl: Duration,
) -> Result<(String, TokenView), Failure> {
    let issued = tokens::for_user(client, &user, ttl.as_millis() as u64).await.map_err(Failure::from);
    let issued = ui.warned(issued.map_err(|failure| match failure.exit {
        Exit::Forbidden => {
            failure.hint(format!("as an administrator: nomad context export --sdk --user {user}"))
        }
        _ => failure,
    })?);
    Ok((issued.token, TokenView { user, token_id: issued.id, expires_at_ms: issued.expires_at_ms }))
}
