//! `nomad status`: a summary of the cluster's health.

use std::time::Duration;

use nodenomad_admin::findings::Inspector;
use nodenomad_client::Client;
use nodenomad_model::wording::counted;
use nodenomad_view::cluster::Health;
use nodenomad_view::humanize::short_duration;
use nodenomad_view::observation::{self, LeaderWait};
use nodenomad_view::probe;
use nodenomad_view::severity::Severity;
use nodenomad_view::view_model::{HealthMessage, Topic, ViewModel};
use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::watch_args::WatchArgs;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, OrFail};
use crate::output::ui::Ui;
use crate::output::{format, table, wrap};

/// The summary lists at most this many data classes.
const CLASSES_SHOWN_MAX: usize = 8;
/// How long the meta leader has before the members are queried, and again before their reports are used.
const LEADER_GRACE: Duration = Duration::from_millis(700);

/// Show whether the cluster is healthy
///
/// The cluster is healthy if every node is up and reachable, no disk is full, and every shard has a leader and all its
/// replicas. Exits with code 1 otherwise. It also lists the warnings and notes of nomad doctor about the cluster, which
/// do not change the exit code.
///
/// Without a quorum, it shows what the members report about themselves, and exits with code 3.
#[derive(Debug, clap::Args)]
pub struct Status {
    #[command(flatten)]
    watch: WatchArgs,
}

#[derive(Serialize)]
struct StatusView<'a> {
    #[serde(flatten)]
    health: &'a Health,
    findings: Vec<&'a HealthMessage>,
}

impl Status {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let (client, inspector) = (session::connect(global).await?, Inspector::default());
        let show_once = async |ui: &Ui| {
            let model = tokio::select! {
                biased;
                fetched = Box::pin(inspector.collect(&client, LeaderWait::UntilTimeout)) => {
                    fetched.or_fail(|| "cannot get the status of the nodes".to_owned())?
                }
                Some(reported) = Box::pin(model_if_leader_is_out_of_reach(&client)) => reported,
            };
            let health = &model.health;
            let verdict = if health.healthy { "healthy" } else { "not healthy" };
            ui.show(
                &StatusView { health, findings: findings(&model).collect() },
                || render(&model, verdict, ui.columns()),
                || verdict.to_owned(),
            )?;
            session::require_quorum(health.outage())?;
            Ok(if health.healthy { Exit::Done } else { Exit::No })
        };
        self.watch.show(&ui, show_once).await
    }
}

/// Returns the members' reports if they have a leader that only this client cannot reach. An election does not end that
/// state, so there is no reason to wait for the timeout.
async fn model_if_leader_is_out_of_reach(client: &Client) -> Option<ViewModel> {
    tokio::time::sleep(LEADER_GRACE).await;
    let reports = probe::members(client).await.ask_peers(client).await;
    let model = observation::from_members(client, reports, None).ok()?;
    tokio::time::sleep(LEADER_GRACE).await;
    model.health.quorum.then_some(model)
}

fn findings(model: &ViewModel) -> impl Iterator<Item = &HealthMessage> {
    model.messages.iter().filter(|it| it.state > Severity::Good && it.topic != Topic::Summary)
}

fn render(model: &ViewModel, verdict: &str, columns: Option<u16>) -> String {
    let health = &model.health;
    let nodes = match health.nodes - health.nodes_up {
        0 => format!("{}, all up", health.nodes),
        down => format!("{}, {down} not up", health.nodes),
    };
    let mut rows = vec![
        ("cluster", format!("{} ({verdict})", health.cluster_id)),
        ("nodes", nodes),
        ("shards", format::count(health.shards)),
        ("leaderless", format::count(health.leaderless)),
        ("under-replicated", format::count(health.under_replicated)),
        ("map", format!("version {}", health.map_epoch)),
    ];
    if let Some(unknown) = model.unknown() {
        let source = match health.quorum {
            true => "the reports of the members that this machine reaches",
            false => "the members' own reports, because no meta leader has a quorum",
        };
        rows.insert(1, ("source", format!("{source}; {unknown}")));
    }
    for region in &health.regions {
        let (name, up, nodes, leaders) =
            (region.display_name(), region.nodes_up, region.nodes, region.leaders);
        rows.push((
            "region",
            format!("{name}: {up} of {} up, leads {leaders} of the shards", counted(nodes, "node", "nodes")),
        ));
    }
    rows.extend(health.classes.iter().take(CLASSES_SHOWN_MAX).map(|class| ("class", class.summary())));
    if health.classes.len() > CLASSES_SHOWN_MAX {
        rows.push(("class", format!("{} more: nomad class ls", health.classes.len() - CLASSES_SHOWN_MAX)));
    }
    if let Some(left_ms) = health.certificate_left_ms {
        rows.push(("certificates", format!("valid for at least {}", short_duration(left_ms))));
    }
    if let Some(time_ms) = health.backup_time_ms {
        rows.push(("last backup", format!("as of {}", format::datetime(time_ms))));
    }
    if let Some(time_ms) = health.backup_oldest_ms {
        rows.push(("oldest backup", format!("as of {}", format::datetime(time_ms))));
    }
    if let Some((since_ms, upto_ms)) = health.backup_log_ms {
        rows.push(("backup log", format!("{} to {}", format::datetime(since_ms), format::datetime(upto_ms))));
    }
    if let Some(outbox) = &health.outbox {
        let (writes, size) = (format::count(outbox.writes), format::size(outbox.bytes));
        let age = format::format_duration(outbox.oldest_ms / 1000 * 1000);
        rows.push(("outbox", format!("{writes} undelivered, {size}, oldest {age} (nomad outbox ls)")));
    }
    if !health.redis.is_empty() {
        rows.push(("redis", health.redis.join(", ")));
    }
    for finding in findings(model) {
        let is_unhealthy = health.problems.iter().any(|problem| match problem.message() {
            Some(own) => own == finding,
            None => matches!(finding.topic, Topic::Shards(_)),
        });
        let label = match finding.state {
            Severity::Good | Severity::Busy => "note",
            Severity::Warning if !is_unhealthy => "warning",
            Severity::Warning | Severity::Bad => "problem",
        };
        rows.push((label, finding.text.clone()));
        rows.extend((!finding.hint.is_empty()).then(|| ("try", finding.hint.clone())));
    }
    if let Some(columns) = columns {
        let indent = rows.iter().map(|(name, _)| name.len()).max().unwrap_or(0) + 2;
        for (name, text) in &mut rows {
            *text = wrap::hanging(text, name, indent, columns.into());
        }
    }
    table::pairs(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::wire::{BackupDone, BackupSchedule, NodeRecord};
    use nodenomad_net::wire::{BackupReply, MapReply, MonitorReply, NodeStatus};

    #[test]
    fn lines_break_between_addresses_on_a_terminal_only() {
        let mut model = ViewModel::new(&MapReply::default(), &MonitorReply::default());
        model.health.redis = vec!["127.0.0.1:37379".to_owned(); 5];
        let page = render(&model, "", Some(80));
        assert!(page.lines().all(|line| line.len() <= 80), "{page}");
        assert_eq!(page.matches("127.0.0.1:37379").count(), 5);
        assert!(render(&model, "", None).contains(&model.health.redis.join(", ")));
    }

    #[test]
    fn problems_warnings_and_the_source_of_the_reports_are_shown() {
        let member = NodeRecord { node: 1, ..NodeRecord::default() };
        let map = MapReply { nodes: vec![member], ..MapReply::default() };
        let model = |free_bytes: u64, backups: Option<BackupReply>| {
            let state = "up".to_owned();
            let nodes =
                vec![NodeStatus { node: 1, state, free_bytes, reserve_bytes: 9, ..NodeStatus::default() }];
            ViewModel::new(&map, &MonitorReply { nodes, backups, ..MonitorReply::default() })
        };
        let has_row = |model: &ViewModel, label: &str, text: &str| {
            render(model, "", None).lines().any(|line| line.starts_with(label) && line.contains(text))
        };
        let mut healthy = model(9, None);
        assert!(!has_row(&healthy, "problem", "") && !has_row(&healthy, "source", ""));
        assert!(has_row(&model(8, None), "problem", "n1: disk full"));
        let last = Some(BackupDone { failed: "no such folder".to_owned(), ..BackupDone::default() });
        let schedule = Some(BackupSchedule::default());
        let failing = model(9, Some(BackupReply { last, schedule, ..BackupReply::default() }));
        assert!(failing.health.healthy && has_row(&failing, "warning", "no such folder"));
        assert!(has_row(&failing, "try", "nomad backup schedule"));
        healthy.health.quorum = false;
        assert!(has_row(&healthy, "source", "the members' own reports"));
    }
}
