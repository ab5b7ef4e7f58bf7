//! `nomad token`: manages the join tokens and the shared secret with which new nodes authenticate.

mod secret;

use std::time::Duration;

use clap::Subcommand;
use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::CommandResult;
use crate::output::{format, table};
use nodenomad_admin::tokens;
use nodenomad_model::wire::TokenRecord;
use nodenomad_model::wording::counted;

/// Create, list and revoke join tokens for new nodes
#[derive(Debug, Subcommand)]
pub enum Token {
    /// Create a join token, which is shown only once
    ///
    /// With -o raw, prints only the token.
    New {
        /// How long the token is valid
        #[arg(long, default_value = "1h", value_parser = format::parse_duration)]
        ttl: Duration,
        /// Number of nodes that can join with the token
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
        uses: u32,
    },
    /// List join tokens (no secrets)
    Ls,
    /// Revoke a join token or a login token
    Revoke {
        /// Token ID, as shown by `token ls` or `user token`
        id: String,
    },
    /// Print a new secret file for `nomad serve --peers`, or rotate a cluster's secret
    ///
    /// Without --rotate, this needs no cluster. The file allows its nodes to found a cluster within one day, and to
    /// join that cluster at any time. Protect it like an administrator's credential.
    Secret(secret::Secret),
}

#[derive(Serialize)]
struct NewToken {
    token: String,
    ttl_ms: u64,
    uses: u32,
    join: String,
}

#[derive(Serialize)]
struct TokenView {
    id: String,
    created_at_ms: u64,
    expires_at_ms: u64,
    uses_left: u32,
    nodes: Vec<u64>,
}

impl Token {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        match self {
            Token::Secret(secret) => return secret.run(global).await,
            Token::New { ttl, uses } => {
                let client = session::connect(global).await?;
                let ttl_ms = ttl.as_millis() as u64;
                let issued = ui.warned(tokens::for_nodes(&client, ttl_ms, uses).await?);
                let new = NewToken { token: issued.token, ttl_ms, uses, join: issued.command };
                let page = || {
                    let validity = format!(
                        "{}, within {}",
                        counted(uses, "use", "uses"),
                        format::format_duration(ttl_ms)
                    );
                    table::pairs(&[
                        ("token", new.token.clone()),
                        ("valid for", validity),
                        ("join with", new.join.clone()),
                    ])
                };
                ui.show(&new, page, || new.token.clone())?;
            }
            Token::Ls => {
                let listed = tokens::list_for_nodes(&session::connect(global).await?).await?;
                let tokens: Vec<TokenView> = listed.into_iter().map(view).collect();
                ui.list(&tokens, &["ID", "CREATED", "EXPIRES", ">USES LEFT", "NODES"], row, |token| {
                    token.id.clone()
                })?;
            }
            Token::Revoke { id } => {
                ui.report(tokens::revoke(&session::connect(global).await?, &id, false).await?)
            }
        }
        Ok(Exit::Done)
    }
}

fn view(token: TokenRecord) -> TokenView {
    let TokenRecord { id, created_at_ms, expires_at_ms, uses_left, nodes, .. } = token;
    TokenView { id, created_at_ms, expires_at_ms, uses_left, nodes }
}

fn row(token: &TokenView) -> Vec<String> {
    let nodes: Vec<String> = token.nodes.iter().map(|node| format!("n{node}")).collect();
    vec![
        token.id.clone(),
        format::datetime(token.created_at_ms),
        format::datetime(token.expires_at_ms),
        token.uses_left.to_string(),
        nodes.join(" "),
    ]
}
