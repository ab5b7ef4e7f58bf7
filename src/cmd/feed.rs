//! `nomad feed`: creates, lists, follows and removes named feeds.

use std::ffi::OsString;
use std::time::Duration;

use nodenomad_client::{Client, FeedInfo};
use nodenomad_model::jobs::named_feed::BATCH_CHANGES;
use nodenomad_view::{escape, humanize};
use serde_json::{Value, json};

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::key_args::KeyArgs;
use crate::kv::watch::Printer;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::ui::Ui;
use crate::output::{format, stdio};

/// Manage feeds (watches with a stored position)
#[derive(Debug, clap::Subcommand)]
pub enum Feed {
    /// Create a feed of the changes to a prefix, from now on
    ///
    /// The cluster keeps each change until a consumer has taken it. The feed breaks if a change waits for
    /// longer than --keep, or if the kept history reaches its size limit; nomad status warns before that.
    /// You own the feed; nomad user assign gives it to another user.
    Create {
        /// The feed's name
        name: String,
        /// Follow the keys with this prefix; "" follows every key
        #[arg(long, value_name = "P")]
        prefix: OsString,
        /// How long a change waits for the consumer, from 1m to 30d [default: 1d]
        #[arg(long, value_name = "TIME", value_parser = format::parse_duration)]
        keep: Option<Duration>,
        #[command(flatten)]
        naming: KeyArgs,
    },
    /// List the feeds, with their lag and the history that they hold
    ///
    /// The figures are updated every 10 s, so even a feed without pending changes shows some lag.
    Ls,
    /// Print the pending changes of a feed, and then new ones as they happen
    ///
    /// The lines are those of nomad kv watch. The feed advances once they are written, so a change
    /// is printed again only if the command ends in between.
    Follow {
        /// The feed's name
        name: String,
        /// Also print the value that each key had before its change
        #[arg(long)]
        previous: bool,
        /// Leave the feed's position as it is
        #[arg(long, add = crate::input::effect::ReadOnly)]
        peek: bool,
        /// Exit after this many changes. Changes that share a timestamp are always printed together
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
        limit: Option<u64>,
    },
    /// Remove a feed, and release its history
    Rm {
        /// The feed's name
        name: String,
    },
}

impl Feed {
    pub async fn run(self, global: &Global) -> CommandResult {
        let (ui, client) = (global.ui(), session::connect(global).await?);
        match self {
            Feed::Create { name, prefix, keep, naming } => {
                let prefix = naming.bytes(&prefix)?;
                let created = client.create_feed(&name, &prefix, keep).await;
                let feed = created.or_fail(|| "cannot create the feed".to_owned())?;
                let keep = format::format_duration(feed.keep.as_millis() as u64);
                let text = format!("the feed {name} keeps the changes to {} for {keep}", keys(&feed));
                ui.show(&to_json(&feed), || text, || name.clone())?;
            }
            Feed::Ls => list(&ui, &client).await?,
            Feed::Follow { name, previous, peek, limit } => {
                let what = || format!("cannot follow the feed {name}");
                let mut feed = client.follow(&name).await.or_fail(what)?;
                let (mut printer, mut remaining) = (Printer::new(&ui), limit.unwrap_or(u64::MAX));
                let mut stdout_closed = std::pin::pin!(stdio::stdout_closed());
                while remaining > 0 {
                    let next = tokio::select! {
                        biased;
                        () = &mut stdout_closed => break,
                        next = feed.next_up_to(remaining.min(BATCH_CHANGES as u64) as usize) => next,
                    };
                    let batch = match next {
                        Err(error) if error.retryable() => {
                            printer.warn_of_retry(&ui, &error);
                            continue;
                        }
                        next => next.or_fail(what)?,
                    };
                    printer.print_changes(&batch.changes, previous.then_some(&client)).await?;
                    while !peek && let Err(error) = client.advance(&batch.cursor).await {
                        if !error.retryable() {
                            let failure =
                                Failure::from_client(format!("cannot advance the feed {name}"), &error);
                            return Err(failure);
                        }
                        printer.warn_of_retry(&ui, &error);
                    }
                    remaining = remaining.saturating_sub(batch.changes.len() as u64);
                }
            }
            Feed::Rm { name } => {
                if !client.delete_feed(&name).await.or_fail(|| "cannot remove the feed".to_owned())? {
                    let missing = format!("there is no feed {}", escape::cell(name.as_bytes()));
                    return Err(Failure::new(Exit::No, missing).hint("nomad feed ls"));
                }
                ui.show(&json!({ "removed": name }), || format!("removed the feed {name}"), || name.clone())?;
            }
        }
        Ok(Exit::Done)
    }
}

async fn list(ui: &Ui, client: &Client) -> Result<(), Failure> {
    let feeds = client.feeds().await.or_fail(|| "cannot list the feeds".to_owned())?;
    if feeds.is_empty() && !ui.is_json() {
        ui.note("there are no feeds; nomad feed create --help shows how to create one");
        return Ok(());
    }
    let listed: Vec<Listed<'_>> = feeds.iter().map(|feed| Listed { json: to_json(feed), feed }).collect();
    let row = |Listed { feed, .. }: &Listed<'_>| {
        let [lag, keep] = [feed.lag, feed.keep].map(|time| humanize::short_duration(time.as_millis() as u64));
        let owner = if feed.owner.is_empty() { "-" } else { feed.owner.as_str() };
        let (state, held) = (feed.state().to_owned(), format::size(feed.held_bytes));
        vec![feed.name.clone(), state, lag, held, keep, owner.to_owned(), keys(feed)]
    };
    let header = ["NAME", "STATE", ">LAG", ">HELD", ">KEEP", "OWNER", "PREFIX"];
    ui.list(&listed, &header, row, |it| it.feed.name.clone())?;
    for feed in &feeds {
        if let Some(error) = &feed.error {
            ui.warn(&format!("the feed {} is {}: {error}", feed.name, feed.state()));
        }
        if feed.is_broken {
            let remove = format!("nomad feed rm {}", feed.name);
            ui.note(&format!("run {remove}, create the feed again, and then read the current data"));
        }
    }
    Ok(())
}

/// A feed with its form in JSON.
#[derive(serde::Serialize)]
struct Listed<'a> {
    #[serde(flatten)]
    json: Value,
    #[serde(skip)]
    feed: &'a FeedInfo,
}

fn to_json(feed: &FeedInfo) -> Value {
    let mut object = json!({
        "name": feed.name,
        "keep_ms": feed.keep.as_millis() as u64,
        "owner": feed.owner,
        "state": feed.state(),
        "position": feed.position.to_string(),
        "lag_ms": feed.lag.as_millis() as u64,
        "held_bytes": feed.held_bytes,
        "error": feed.error,
    });
    match escape::text_or_b64(&feed.prefix) {
        (Some(text), _) => object["prefix"] = text.into(),
        (None, base64) => object["prefix_b64"] = base64.into(),
    }
    object
}

fn keys(feed: &FeedInfo) -> String {
    if feed.prefix.is_empty() { "all keys".to_owned() } else { escape::cell(&feed.prefix) }
}
