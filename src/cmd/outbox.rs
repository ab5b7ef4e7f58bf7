//! `nomad outbox`: shows undelivered writes, resolves dead letters, and stores merge functions.

mod listing;
pub mod offline;

use std::ops::RangeInclusive;
use std::path::PathBuf;

use clap::Subcommand;
use futures_util::future::join_all;
use serde_json::json;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::path_arg::path_parser;
use crate::input::unlock_keys::UnlockKeyArgs;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::format;
use crate::output::ui::Ui;
use nodenomad_client::{Client, Error};
use nodenomad_net::wire::outbox_request::Body;
use nodenomad_net::wire::{AcceptState, MergeFunction};
use nodenomad_outbox::lane_file::LaneName;
use nodenomad_tui::escape;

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
    Lane(LaneName),
}

fn parse_numbers(text: &str) -> Result<RangeInclusive<u64>, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.parse().ok().zip(last.parse().ok()).map(|(first, last)| first..=last);
    range
        .filter(|range| !range.is_empty())
        .ok_or_else(|| "expected a number or a range, such as 7 or 7-20".to_owned())
}

fn parse_target(text: &str) -> Result<Target, String> {
    let Some((node, number)) = text.strip_prefix('n').and_then(|lane| lane.split_once('/')) else {
        return parse_numbers(text).map(Target::Letters);
    };
    let lane = node.parse().ok().zip(number.parse().ok()).map(|(node, number)| LaneName { node, number });
    lane.map(Target::Lane).ok_or_else(|| "expected a lane as nomad outbox ls shows it".to_owned())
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
                let numbers = existing(&client, &letters).await?;
                resolve(&ui, &client, &numbers, true).await?;
            }
            Outbox::Drop { targets } => {
                return drop_all(&ui, &session::connect(global).await?, targets).await;
            }
            Outbox::Merge(merge) => merge.run(&ui, &session::connect(global).await?).await?,
        }
        Ok(Exit::Done)
    }
}

/// The numbers of the dead letters in these ranges. Fails if a range has none.
async fn existing(client: &Client, ranges: &[RangeInclusive<u64>]) -> Result<Vec<u64>, Failure> {
    let mut numbers = Vec::new();
    for range in ranges {
        let (before, mut next) = (numbers.len(), *range.start());
        while range.contains(&next) {
            let page = client.outbox(None, Body::DeadLetters(next)).await;
            let page = page.or_fail(|| "cannot list the dead letters".to_owned())?;
            numbers
                .extend(page.dead_letters.iter().map(|letter| letter.number).filter(|it| range.contains(it)));
            if page.number == 0 {
                break;
            }
            next = page.number;
        }
        if numbers.len() == before {
            let error = match range.start() == range.end() {
                true => format!("dead letter {} does not exist", range.start()),
                false => format!("no dead letter has a number from {} to {}", range.start(), range.end()),
            };
            return Err(Failure::new(Exit::No, error).hint("nomad outbox ls"));
        }
    }
    numbers.sort_unstable();
    numbers.dedup();
    Ok(numbers)
}

async fn resolve(ui: &Ui, client: &Client, numbers: &[u64], apply: bool) -> Result<(), Failure> {
    let (verb, done) = if apply { ("apply", "applied") } else { ("drop", "dropped") };
    for (count, number) in numbers.iter().enumerate() {
        let what = || format!("cannot {verb} dead letter {number}");
        let body = if apply { Body::Apply(*number) } else { Body::Discard(*number) };
        let result = client.outbox(None, body).await.or_fail(what).and_then(|reply| {
            match reply.results.first().filter(|result| result.state() == AcceptState::AcceptRefused) {
                None => Ok(()),
                Some(refused) => Err(Failure::new(Exit::No, what())
                    .because(refused.message.clone())
                    .hint(format!("change the key and retry, or run nomad outbox drop {number}"))),
            }
        });
        result.map_err(|failure| match count {
            0 => failure,
            _ => failure.after_changes().because(format!("the {count} before it were {done}")),
        })?;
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
        let numbers = existing(client, &ranges).await?;
        if !ui.confirm(&format!("Discard {} permanently?", listing::letters(numbers.len())))? {
            return Ok(Exit::No);
        }
        resolve(ui, client, &numbers, false).await?;
    }
    Ok(Exit::Done)
}

/// Gives up on the lost writes of a lane. Returns false if the user declines.
async fn skip(ui: &Ui, client: &Client, lane: LaneName) -> Result<bool, Failure> {
    let what = || format!("cannot drop the lost writes of lane {lane}");
    let (lanes, _) = listing::lanes(ui, client).await?;
    if let Some(intact) = lanes.iter().find(|it| it.lane == lane.to_string() && it.lost == 0) {
        return Err(Failure::new(Exit::No, what())
            .because(format!("n{} still has intact writes of it", intact.node))
            .hint("wait for their delivery; nomad outbox ls"));
    }
    if !ui.confirm(&format!(
        "Give up on the lost writes of lane {lane}? A node that is down may still have them."
    ))? {
        return Ok(false);
    }
    let map = client.map();
    let requests = map.members().map(|(node, _)| client.outbox(Some(node), Body::Skip(lane.into())));
    let replies = join_all(requests).await;
    if replies.iter().all(Result::is_err) {
        let is_relevant = |error: &Error| !matches!(error, Error::NotFound(_));
        return match replies.into_iter().filter_map(Result::err).find(is_relevant) {
            Some(error) => Err(error).or_fail(what),
            None => Err(Failure::new(Exit::No, what())
                .because("no node is waiting for them")
                .hint("nomad outbox ls")),
        };
    }
    let count: u64 = replies.iter().flatten().map(|reply| reply.number).sum();
    let text = format!("lost writes dropped from lane {lane}: {}", format::count(count));
    ui.after_write().show(
        &json!({ "lane": lane.to_string(), "lost": count }),
        || text,
        || count.to_string(),
    )?;
    Ok(true)
}

impl Merge {
    async fn run(self, ui: &Ui, client: &Client) -> Result<(), Failure> {
        let (name, source) = match self {
            Merge::Get { name } => {
                let function = function(client, &name).await?;
                let text = || escape::value(function.source.trim_end().as_bytes());
                let shown = json!({ "name": name, "source": function.source, "version": function.version.to_string() });
                return ui.show(&shown, text, || function.source.trim_end().to_owned());
            }
            Merge::Del { name } => (function(client, &name).await?.name, String::new()),
            Merge::Put { name, file } => {
                let what = || format!("cannot read {}", file.display());
                let source =
                    std::fs::read_to_string(&file).map_err(|error| Failure::from_io(what(), &error))?;
                if source.trim().is_empty() {
                    return Err(Failure::usage(format!("{} is empty", file.display()))
                        .hint("write the body of a function, such as: return current .. late"));
                }
                (name, source)
            }
        };
        let done = if source.is_empty() { "deleted" } else { "stored" };
        let function = MergeFunction { name: name.clone(), source, version: 0 };
        let stored = client.outbox(None, Body::FunctionSet(function)).await;
        stored.or_fail(|| format!("cannot change merge function {name}"))?;
        ui.note(&format!("{done} merge function {name}"));
        Ok(())
    }
}

async fn function(client: &Client, name: &str) -> Result<MergeFunction, Failure> {
    let reply = client.outbox(None, Body::FunctionGet(name.to_owned())).await;
    reply.or_fail(|| format!("cannot read merge function {name}"))?.function.ok_or_else(|| {
        Failure::new(Exit::No, format!("merge function {name} does not exist"))
            .hint(format!("nomad outbox merge put {name} FILE"))
    })
}
