//! `nomad clients`: shows who causes the load, and limits or disconnects them.

use std::time::Duration;

use clap::Subcommand;
use nodenomad_admin::clients;
use nodenomad_view::clients::ClientView;
use nodenomad_view::humanize::{short_count, short_ms, short_size};
use serde_json::json;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::format;

/// Show who causes the load, and limit or disconnect them
///
/// A client is one user at one IP address, with one protocol. The figures cover the last 5 to 10 seconds. WORK is the
/// client's share of the estimated processor time, so a costly scan ranks above the requests that it delays. P99 is in
/// milliseconds. OPEN counts the requests in progress, plus the watches. Needs the permission `monitor`.
/// A prefix is shown only if you can read it.
#[derive(Debug, clap::Args)]
#[command(add = crate::input::effect::ReadOnly)]
pub struct Clients {
    #[command(subcommand)]
    action: Option<ClientAction>,
}

#[derive(Debug, Subcommand)]
enum ClientAction {
    /// Limit a user's requests per second, over all protocols
    ///
    /// The limit applies at each node. If the user's roles have a lower limit, that one applies. Needs the permission
    /// `operate`.
    Limit {
        /// Name of the user
        user: String,
        /// Requests per second, or `none` to lift the limit
        #[arg(value_parser = parse_rate)]
        rate: Rate,
        /// Lift the limit after this time, such as 10m [default: never]
        #[arg(long = "for", value_name = "DURATION", value_parser = format::parse_duration)]
        duration: Option<Duration>,
    },
    /// Close a user's connections
    ///
    /// A write in progress may still be applied. Most clients connect again; `nomad cert revoke USER` keeps them out.
    /// Needs the permission `operate`.
    Disconnect {
        /// Name of the user, or '' for clients that have not authenticated
        user: String,
        /// Close only the connections from this IP address
        #[arg(long, value_name = "IP")]
        address: Option<String>,
        /// Close only the connections of this protocol
        #[arg(long, value_parser = ["native", "redis", "grpc", "rest"])]
        protocol: Option<String>,
    },
}

#[derive(Clone, Copy, Debug)]
struct Rate(Option<u32>);

impl Clients {
    pub async fn run(self, global: &Global) -> CommandResult {
        if matches!(self.action, Some(ClientAction::Limit { rate: Rate(None), duration: Some(_), .. })) {
            return Err(Failure::usage("--for needs a rate").hint("omit --for to lift the limit now"));
        }
        let (ui, client) = (global.ui(), &session::connect(global).await?);
        match self.action {
            None => {
                let list = ui.warned(clients::list(client).await?);
                let header = "USER ADDRESS VIA >WORK >REQ/S >B/S >P99 >OPEN LIMIT PREFIX";
                let header: Vec<&str> = header.split(' ').collect();
                let raw = |it: &ClientView| format!("{} {} {}", it.user_text(), it.address, it.protocol);
                ui.list(&list.clients, &header, row, raw)?;
                if list.clients.is_empty() && list.unknown.is_empty() {
                    ui.note("no client has read or written keys in the last seconds");
                }
            }
            Some(ClientAction::Limit { user, rate, duration }) => {
                ui.report(clients::limit(client, &user, rate.0, duration).await?);
            }
            Some(ClientAction::Disconnect { user, address, protocol }) => {
                let (address, protocol) = (address.unwrap_or_default(), protocol.unwrap_or_default());
                let outcome = clients::disconnect(client, &user, &address, &protocol).await?;
                ui.summarize(&outcome, &json!({ "closed": outcome.result }), outcome.result.to_string())?;
            }
        }
        Ok(Exit::Done)
    }
}

fn row(client: &ClientView) -> Vec<String> {
    vec![
        client.user_text(),
        client.address.clone(),
        client.protocol.clone(),
        format!("{:.0}%", client.share * 100.0),
        short_count(client.requests_per_s.ceil() as u64),
        short_size(client.bytes_per_s.ceil() as u64),
        short_ms(client.p99_us),
        match client.watches {
            0 => client.in_progress.to_string(),
            watches => format!("{}+{watches}", client.in_progress),
        },
        client.limit_text(),
        client.prefix.clone().unwrap_or_else(|| "-".to_owned()),
    ]
}

fn parse_rate(text: &str) -> Result<Rate, String> {
    match text.strip_suffix("/s").unwrap_or(text).parse::<u32>() {
        Ok(rate @ 1..) => Ok(Rate(Some(rate))),
        _ if text == "none" => Ok(Rate(None)),
        _ => Err("expected a whole number of requests per second, from 1, or `none`".to_owned()),
    }
}
