//! `nomad outbox`: shows undelivered writes, resolves dead letters, and stores merge functions.

mod listing;
pub mod offline;

use std::ops::RangeInclusive;
use std::path::PathBuf;

use clap::Subcommand;
use serde_json::json;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::path_arg::path_parser;
use crate::input::unlock_keys::UnlockKeyArgs;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::ui::Ui;
use nodenomad_admin::outbox::{self, Resolution};
use nodenomad_client::Client;
use nodenomad_net::wire::LaneId;
use nodenomad_view::escape;

/// Inspect writes that were accepted without a quorum
///
/// Under a prefix with writes=available, a node stores writes in its outbox until it can commit them. A write
/// that cannot take effect, or that loses a conflict with conflict=keep, becomes a dead letter.
#[derive(Debug, Subcommand)]
pub enum Outbox {
    /// List undelivered writes and dead letters
    Ls {
        /// List the undelivered writes in this data directory instead; needs no cluster
        #[arg(long, value_name = "DIR", value_parser = path_parser())]
        data: Option<PathBuf>,
        #[command(flatten)]
        keys: UnlockKeyArgs,
        /// Start at the dead letter with this number
        #[arg(long, value_name = "N", default_value_t = 1, conflicts_with = "data")]
        from: u64,
        /// Maximum number of dead letters
        #[arg(long, value_name = "N", default_value_t = 1000, conflicts_with = "data")]
        limit: usize,
    },
    /// Execute dead letters as new writes, and remove them
    ///
    /// A put replaces the key's current value. The command stops at a write that still does not fit its key.
    Apply {
        /// Numbers of dead letters, such as 7, or ranges, such as 7-20
        #[arg(required = true, value_parser = parse_numbers)]
        letters: Vec<RangeInclusive<u64>>,
    },
    /// Discard dead letters, or give up on the lost writes of a lane
    Drop {
        /// Numbers or ranges of dead letters, or lanes, such as n2/1798300000000
        #[arg(required = true, value_name = "LETTER|LANE", value_parser = parse_target)]
        targets: Vec<Target>,
    },
    #[command(subcommand)]
    Merge(Merge),
}

/// Store and show the Lua functions of conflict=merge:NAME
#[derive(Debug, Subcommand)]
pub enum Merge {
    /// Store a function
    ///
    /// The file holds the body of a function of base, current and late that returns the merged value.
    Put {
        /// The name that the class uses
        name: String,
        /// File with the Lua source
        #[arg(value_parser = path_parser())]
        file: PathBuf,
    },
    /// Print a function
    Get {
        /// The name that the class uses
        name: String,
    },
    /// Delete a function; its conflicts are then handled as with conflict=keep
    Del {
        /// The name that the class uses
        name: String,
    },
}

#[derive(Clone, Debug)]
pub enum Target {
    Letters(RangeInclusive<u64>),
    Lane(LaneId),
}

fn parse_numbers(text: &str) -> Result<RangeInclusive<u64>, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.parse().ok().zip(last.parse().ok()).map(|(first, last)| first..=last);
    range
        .filter(|range| !range.is_empty())
        .ok_or_else(|| "expected a number or a range, such as 7 or 7-20".to_owned())
}

fn parse_target(text: &str) -> Result<Target, String> {
    match text.starts_with('n') {
        true => outbox::parse_lane(text)
            .map(Target::Lane)
            .ok_or_else(|| "expected a lane as nomad outbox ls shows it".to_owned()),
        false => parse_numbers(text).map(Target::Letters),
    }
}

impl Outbox {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        match self {
            Outbox::Ls { data: Some(dir), keys, .. } => offline::list(&ui, &dir, &keys.read().await?)?,
            Outbox::Ls { from, limit, .. } => {
                listing::show(&ui, &session::connect(global).await?, from, limit).await?
            }
            Outbox::Apply { letters } => {
                let client = session::connect(global).await?;
                let numbers = outbox::existing(&client, &letters).await?;
                resolve(&ui, &client, &numbers, Resolution::Apply).await?;
            }
            Outbox::Drop { targets } => {
                return drop_all(&ui, &session::connect(global).await?, targets).await;
            }
            Outbox::Merge(merge) => merge.run(&ui, &session::connect(global).await?).await?,
        }
        Ok(Exit::Done)
    }
}

async fn resolve(ui: &Ui, client: &Client, numbers: &[u64], resolution: Resolution) -> Result<(), Failure> {
    let done = if resolution == Resolution::Apply { "applied" } else { "dropped" };
    for (count, number) in numbers.iter().enumerate() {
        ui.warned(outbox::resolve(client, *number, resolution).await.map_err(|error| match count {
            0 => Failure::from(error),
            _ => Failure::from(error).after_changes().because(format!("the {count} before it were {done}")),
        })?);
    }
    let (letters, text) = (json!({ done: numbers }), format!("{done} {}", listing::letters(numbers.len())));
    ui.after_write().show(&letters, || text, || numbers.len().to_string())
}

async fn drop_all(ui: &Ui, client: &Client, targets: Vec<Target>) -> CommandResult {
    let mut ranges = Vec::new();
    for target in targets {
        match target {
            Target::Letters(range) => ranges.push(range),
            Target::Lane(lane) if skip(ui, client, lane).await? => {}
            Target::Lane(_) => return Ok(Exit::No),
        }
    }
    if !ranges.is_empty() {
        let numbers = outbox::existing(client, &ranges).await?;
        if !ui.confirm(&format!("Discard {} permanently?", listing::letters(numbers.len())))? {
            return Ok(Exit::No);
        }
        resolve(ui, client, &numbers, Resolution::Discard).await?;
    }
    Ok(Exit::Done)
}

/// Gives up on the lost writes of a lane. Returns false if the user declines.
async fn skip(ui: &Ui, client: &Client, lane: LaneId) -> Result<bool, Failure> {
    let name = outbox::lane_name(lane);
    let seen = outbox::drop_lane(client, lane, true).await?.warnings;
    ui.warn_all(&seen);
    if !ui.confirm(&format!(
        "Give up on the lost writes of lane {name}? A node that is down may still have them."
    ))? {
        return Ok(false);
    }
    let dropped = outbox::drop_lane(client, lane, false).await?.except(&seen);
    let lost = dropped.result;
    ui.after_write().summarize(&dropped, &json!({ "lane": name, "lost": lost }), lost.to_string())?;
    Ok(true)
}

impl Merge {
    async fn run(self, ui: &Ui, client: &Client) -> Result<(), Failure> {
        let (name, source) = match self {
            Merge::Get { name } => {
                let function = outbox::function(client, &name).await?;
                let text = || escape::value(function.source.trim_end().as_bytes());
                let shown = json!({ "name": name, "source": function.source, "version": function.version.to_string() });
                return ui.show(&shown, text, || function.source.trim_end().to_owned());
            }
            Merge::Del { name } => (name, None),
            Merge::Put { name, file } => {
                let unreadable = |error| Failure::from_io(format!("cannot read {}", file.display()), &error);
                (name, Some(std::fs::read_to_string(&file).map_err(unreadable)?))
            }
        };
        ui.report(outbox::set_function(client, &name, source).await?);
        Ok(())
    }
}
