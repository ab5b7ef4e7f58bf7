//! `nomad debug bundle`: writes an archive for a bug report.
//!
//! The archive has no keys, values or credentials. Each part copies only fields and kinds of text that are known to be
//! free of them, so a new field is left out until it is added here.

use std::io;
use std::path::PathBuf;

use flate2::Compression;
use flate2::write::GzEncoder;
use nodenomad_admin::members::{MEMBER_TIMEOUT, because};
use nodenomad_admin::{events, findings::Inspector};
use nodenomad_client::private_file;
use nodenomad_machine::wall_clock::{SystemWallClock, WallClock};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::reports::timeline::PAGE_EVENTS_MAX;
use nodenomad_model::wire::TimelineEvent;
use nodenomad_net::wire::{EventQuery, history_request::Query};
use nodenomad_view::observation::{self, LeaderWait};
use nodenomad_view::settings;
use nodenomad_view::view_model::{HealthMessage, Topic, ViewModel};
use serde_json::{Value, json};

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::events::{time, to_json};
use crate::input::path_arg::path_parser;
use crate::input::time_arg::TimeArg;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, OrFail};
use crate::output::format::datetime;
use crate::output::log::{REMOVED, redact};
use crate::output::ui::json;

/// Write an archive for a bug report, without keys, values or credentials
///
/// The archive has the findings, the nodes and shards, the settings, the events, and each node's metrics and recent log
/// lines. It does name users, hosts and addresses. Needs the permission `monitor`, and no quorum.
#[derive(Debug, clap::Args)]
pub struct Bundle {
    /// File to write; an existing file is replaced [default: nomad-bundle-TIME.tar.gz]
    #[arg(long, value_name = "FILE", value_parser = path_parser())]
    file: Option<PathBuf>,

    /// Omit events before this time
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = time, allow_hyphen_values = true)]
    since: TimeArg,
}

impl Bundle {
    pub async fn run(self, global: &Global) -> CommandResult {
        let (ui, client, now_ms) = (global.ui(), &session::connect(global).await?, SystemWallClock.now_ms());
        let model = observation::model(client, LeaderWait::Brief).await;
        let mut model = model.or_fail(|| "cannot read the state of the cluster".to_owned())?;
        Inspector::default().inspect(client, &mut model, |_| false).await;
        let query = EventQuery {
            from_ms: self.since.at(Timestamp::from_ms(now_ms)).ms(),
            limit: PAGE_EVENTS_MAX as u32,
            omits_leaders: true,
            includes_audit: true,
            ..EventQuery::default()
        };
        let listed = events::list(client, query, MEMBER_TIMEOUT).await?;
        let events: Vec<Value> = listed.result.events.into_iter().rev().map(event).collect();
        let findings: Vec<Value> = model.messages.iter().map(finding).collect();
        let mut files = vec![
            ("findings.json".to_owned(), json(&findings, true)),
            ("layout.json".to_owned(), json(&layout(&model), true)),
            ("events.json".to_owned(), json(&events, true)),
        ];
        let mut gaps = listed.warnings;
        let mut nodes = client.members();
        nodes.retain(|(node, _)| listed.result.missing.iter().all(|(missing, _)| missing != node));
        match settings::fetch_stored(&client.with_timeout(MEMBER_TIMEOUT)).await {
            Ok(stored) => files.push(("settings.json".to_owned(), json(&settings::views(&stored), true))),
            Err(_) if !model.health.quorum => {
                gaps.push("cannot read the settings without a quorum".to_owned())
            }
            Err(error) => gaps.push(format!("cannot read the settings: {}", error.cause())),
        }
        for (node, _) in nodes {
            match client.node_history(node, Query::Diagnostics(true), MEMBER_TIMEOUT).await {
                Ok(reply) => files.extend([
                    (format!("{node}/metrics.txt"), reply.metrics),
                    (format!("{node}/log.txt"), reply.log_lines.join("\n")),
                ]),
                Err(error) => {
                    gaps.push(format!("cannot read the metrics and log of {node}: {}", because(&error)))
                }
            }
        }
        gaps.iter().for_each(|gap| ui.warn(gap));
        let about = json!({ "time": datetime(now_ms), "release": env!("CARGO_PKG_VERSION"), "gaps": gaps });
        files.push(("about.json".to_owned(), json(&about, true)));

        let name = format!("nomad-bundle-{}Z", datetime(now_ms)[..19].replace([':', '-'], ""));
        let path = self.file.unwrap_or_else(|| format!("{name}.tar.gz").into());
        let file = path.display().to_string();
        let written = archive(&name, &files, now_ms).and_then(|bytes| private_file::write(&path, &bytes));
        written.or_fail(|| format!("cannot write {file}"))?;
        let view = json!({ "file": file, "gaps": gaps });
        ui.show(&view, || format!("wrote {} files to {file}", files.len()), || file.clone())?;
        Ok(Exit::Done)
    }
}

fn finding(message: &HealthMessage) -> Value {
    use Topic::*;
    // The other findings can quote a key, a prefix, a backup location or an error without quotation marks.
    let is_plain = match message.topic {
        Summary | Quorum | ShardQuorum | OutOfReach | TwoNodes | NoBackup | Permissions | NodeCount => true,
        Down(_) | Disk(_) | DiskGrowth(_) | SlowDisk(_) | Clock(_) | Certificate(_) | Starved(_) => true,
        RoundTrip(_) | Links(_) | Address(_) | Lag(_) | Drain(_) | Outbox(_) | Balance(_) | Damage(..) => {
            true
        }
        TimeAhead | Scrubs | Shards(_) | Region(_) | HotShard(_) | Latency | DeadLetters | OldLock(_) => true,
        Contention(_) | Token(_) | Check(..) | SecondCluster | Backups | Class(_) | StalledJob(_) => false,
        HistoryCut(_) | Worker(..) | Placement(_) | Local => false,
    };
    let topic = format!("{:?}", message.topic);
    let text = if is_plain { redact(&message.text) } else { REMOVED.to_owned() };
    json!({ "state": message.state, "topic": topic.split(['(', ' ']).next(), "text": text })
}

/// The bounds of a shard are keys, so only their order is included.
fn layout(model: &ViewModel) -> Value {
    let shards = model.shards.iter().map(|shard| {
        let view = &shard.view;
        json!({
            "id": view.id, "key_order": shard.key_index, "epoch": view.epoch, "leader": view.leader, "bytes": view.bytes,
            "keys": view.keys, "load": shard.operations_per_s, "p99_us": shard.p99_us, "replicas": view.replicas,
        })
    });
    let nodes: Vec<_> = model.nodes.iter().map(|node| &node.view).collect();
    json!({ "quorum": model.health.quorum, "nodes": nodes, "shards": shards.collect::<Vec<_>>() })
}

fn event(mut event: TimelineEvent) -> Value {
    if event.has_kind("job") {
        // The description and the error of a job name its keys.
        event.text.truncate(event.text.find(':').unwrap_or(0));
        event.reason.clear();
    }
    to_json(&TimelineEvent { text: redact(&event.text), reason: redact(&event.reason), ..event })
}

fn archive(folder: &str, files: &[(String, String)], now_ms: u64) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    for (name, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(now_ms / 1000);
        archive.append_data(&mut header, format!("{folder}/{name}"), content.as_bytes())?;
    }
    archive.into_inner()?.finish()
}
