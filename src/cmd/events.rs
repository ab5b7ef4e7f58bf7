//! `nomad events`: lists what has happened in the cluster, and follows new events by polling.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use nodenomad_admin::{events, members::MEMBER_TIMEOUT};
use nodenomad_client::Client;
use nodenomad_machine::wall_clock::{SystemWallClock, WallClock};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::ShardId;
use nodenomad_model::reports::timeline::{KINDS, PAGE_EVENTS_MAX};
use nodenomad_model::wire::TimelineEvent;
use nodenomad_net::wire::EventQuery;
use nodenomad_view::activity::{describe, one_line};
use serde_json::{Value, json};

use crate::cluster::global::Global;
use crate::cluster::node_arg::NodeArg;
use crate::cluster::session;
use crate::input::time_arg::TimeArg;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::format::{datetime, parse_duration};
use crate::output::stdio;
use crate::output::ui::{Format, Ui};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A poll reads this far back, because a split is recorded with the time at which it started.
const OVERLAP_MS: u64 = 15 * 60_000;

/// List restarts, outages, changes, migrations and jobs
///
/// Merges the records of all nodes, oldest first, and works without a quorum. Needs the permission `monitor`, and
/// `access` for the entries of the audit log. Logins, refusals and the leader changes of user shards are frequent, so
/// they are listed only with --kind, and leader changes also with --shard.
#[derive(Debug, clap::Args)]
#[command(add = crate::input::effect::ReadOnly)]
pub struct Events {
    /// Omit events before this time, such as 12h or 2026-01-31T12:00Z
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = time, allow_hyphen_values = true)]
    since: TimeArg,

    /// Omit events after this time
    #[arg(long, value_name = "TIME", value_parser = time, allow_hyphen_values = true, conflicts_with = "follow")]
    until: Option<TimeArg>,

    /// Show only these kinds: alert, audit, cluster, job, migration, node, setting, shard, or one such as node.started
    #[arg(long, value_name = "KIND", value_delimiter = ',', value_parser = kinds(), hide_possible_values = true)]
    kind: Vec<String>,

    /// Show only events that involve this node: its ID, name or address
    #[arg(long)]
    node: Option<NodeArg>,

    /// Show only events that involve this shard
    #[arg(long)]
    shard: Option<ShardId>,

    /// Show only events that this user has caused
    #[arg(long, value_name = "NAME")]
    user: Option<String>,

    /// Number of events to show; the newest are chosen
    #[arg(short = 'n', long, value_name = "N", default_value_t = PAGE_EVENTS_MAX as u32,
          value_parser = clap::value_parser!(u32).range(1..=PAGE_EVENTS_MAX as i64))]
    lines: u32,

    /// Keep printing new events until Ctrl-C
    #[arg(short, long)]
    follow: bool,
}

impl Events {
    pub async fn run(self, global: &Global) -> CommandResult {
        // The cluster's own time would need a quorum.
        let at_ms = |time: TimeArg| time.at(Timestamp::from_ms(SystemWallClock.now_ms())).ms();
        let mut query = EventQuery {
            from_ms: at_ms(self.since),
            before_ms: self.until.map(|until| at_ms(until) + 1),
            omits_leaders: self.kind.is_empty() && self.shard.is_none(),
            kinds: self.kind,
            shard: self.shard.map(|shard| shard.0),
            user: self.user.unwrap_or_default(),
            limit: self.lines,
            includes_audit: true,
            ..EventQuery::default()
        };
        if query.before_ms.is_some_and(|before_ms| before_ms <= query.from_ms) {
            return Err(Failure::usage("--until is before --since")
                .hint("give an earlier --since; its default is 24h"));
        }
        let (ui, client) = (global.ui(), session::connect(global).await?);
        query.node = NodeArg::optional(self.node, &client).await?.map(|node| node.0);
        if self.follow {
            return tokio::select! {
                biased;
                () = stdio::stdout_closed() => Ok(Exit::Done),
                ended = follow(&ui, &client, query) => ended,
            };
        }
        let list = ui.warned(events::list(&client, query, MEMBER_TIMEOUT).await?);
        let events = list.events.iter().rev().map(|it| Listed { json: to_json(it), cells: row(it) });
        let header = ["TIME", "KIND", "USER", "EVENT"];
        ui.list(&Vec::from_iter(events), &header, |it| it.cells.to_vec(), |it| it.cells.join("\t"))?;
        if let Some(oldest) = list.events.last().filter(|_| list.has_more) {
            ui.note(&format!("there are older events; to see them, add --until {}", datetime(oldest.at_ms)));
        }
        Ok(Exit::Done)
    }
}

/// Prints each event once, and an alert again when it ends.
async fn follow(ui: &Ui, client: &Client, mut query: EventQuery) -> CommandResult {
    let (mut printed, mut warnings) = (BTreeMap::new(), Vec::new());
    loop {
        let started_ms = SystemWallClock.now_ms();
        match events::list(client, query.clone(), MEMBER_TIMEOUT).await {
            Ok(outcome) => {
                let earlier = std::mem::replace(&mut warnings, outcome.warnings.clone());
                let list = ui.warned(outcome.except(&earlier));
                for event in list.events.iter().rev() {
                    let key = (event.at_ms, event.text.clone(), event.is_open());
                    if printed
                        .insert(key, if event.is_open() { started_ms } else { event.until_ms() })
                        .is_none()
                    {
                        let [time, kind, user, text] = row(event);
                        ui.line(&match ui.format() {
                            Some(Format::Json | Format::Jsonl) => to_json(event).to_string(),
                            Some(Format::Raw) => [time, kind, user, text].join("\t"),
                            _ => format!("{time}  {kind:<18}  {user:<8}  {text}"),
                        })?;
                    }
                }
                // The events that the limit has cut off must not appear later.
                let cut_ms =
                    list.events.last().filter(|_| list.has_more).map_or(0, |oldest| oldest.at_ms + 1);
                query.from_ms = query.from_ms.max(cut_ms).max(started_ms.saturating_sub(OVERLAP_MS));
                query.limit = PAGE_EVENTS_MAX as u32;
                printed.retain(|_, until_ms| *until_ms >= query.from_ms);
            }
            // An outage is a reason to keep following.
            Err(error) => match Failure::from(error) {
                failure if failure.exit != Exit::Unreachable => return Err(failure),
                failure if warnings != [failure.error.clone()] => {
                    ui.warn(&failure.one_line());
                    warnings = vec![failure.error.clone()];
                }
                _ => {}
            },
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// An event in JSON, and as a row.
#[derive(serde::Serialize)]
struct Listed {
    #[serde(flatten)]
    json: Value,
    #[serde(skip)]
    cells: [String; 4],
}

pub(crate) fn to_json(event: &TimelineEvent) -> Value {
    let known = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let alert = event.alert.map(|alert| {
        let severity = if alert.is_failure { "failure" } else { "warning" };
        json!({ "severity": severity, "end_ms": (!alert.is_open).then_some(alert.until_ms) })
    });
    json!({
        "time": datetime(event.at_ms), "at_ms": event.at_ms, "kind": event.kind, "text": event.text,
        "user": known(&event.user), "reason": known(&event.reason), "nodes": event.nodes, "shards": event.shards,
        "migration": (event.migration != 0).then_some(event.migration), "alert": alert,
    })
}

fn row(event: &TimelineEvent) -> [String; 4] {
    let reason =
        if event.reason.is_empty() { String::new() } else { format!("; {}", one_line(&event.reason)) };
    let user = if event.user.is_empty() { "-" } else { &event.user };
    [
        format!("{}Z", &datetime(event.at_ms)[..19]),
        one_line(&event.kind),
        one_line(user),
        describe(event) + &reason,
    ]
}

/// Like every other time, but a duration needs no minus sign.
pub(crate) fn time(text: &str) -> Result<TimeArg, String> {
    parse_duration(text).map(TimeArg::Ago).or_else(|_| TimeArg::parse(text))
}

/// Each kind, and its part before the dot.
fn kinds() -> PossibleValuesParser {
    let groups = KINDS.split(' ').filter_map(|kind| kind.split('.').next());
    PossibleValuesParser::new(BTreeSet::from_iter(groups.chain(KINDS.split(' '))))
}
