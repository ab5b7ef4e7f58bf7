//! `nomad status`: a summary of the cluster's health.

use std::time::Duration;

use nodenomad_client::Client;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::wording::counted;
use nodenomad_view::advice::advice;
use nodenomad_view::cluster::Health;
use nodenomad_view::cluster::problems::Problem;
use nodenomad_view::humanize::short_duration;
use nodenomad_view::workers::WorkerView;
use nodenomad_view::{observation, probe};

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::watch_args::WatchArgs;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::ui::Ui;
use crate::output::{format, table, wrap};

/// The summary lists at most this many data classes.
const CLASSES_SHOWN_MAX: usize = 8;
/// How long the meta leader has before the members are queried, and again before their reports are used.
const LEADER_GRACE: Duration = Duration::from_millis(700);

/// Show whether the cluster is healthy
///
/// The cluster is healthy if every node is up and reachable, no disk is full, and every shard has a leader and all its
/// replicas. Exits with code 1 otherwise. A stopped or lagging view and an unfinished schema change are only warnings.
///
/// Without a quorum, it shows what the members report about themselves, and exits with code 3.
#[derive(Debug, clap::Args)]
pub struct Status {
    #[command(flatten)]
    watch: WatchArgs,
}

impl Status {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let client = session::connect(global).await?;
        let show_once = async |ui: &Ui| {
            let health = tokio::select! {
                biased;
                fetched = health(&client) => fetched?,
                Some(reported) = Box::pin(health_if_leader_is_out_of_reach(&client)) => reported,
            };
            let advice = advice(&client, &health).await;
            let verdict = if health.healthy { "healthy" } else { "not healthy" };
            ui.show(&health, || render(&health, verdict, advice, ui.columns()), || verdict.to_owned())?;
            if let Some(outage) = health.outage() {
                let failure = Failure::new(Exit::Unreachable, "cannot get the status from the meta leader");
                return Err(failure.because(outage.text.clone()).hint(outage.hint.clone()));
            }
            Ok(if health.healthy { Exit::Done } else { Exit::No })
        };
        self.watch.show(&ui, show_once).await
    }
}

/// Fetches the current health of the cluster.
pub async fn health(client: &Client) -> Result<Health, Failure> {
    let health =
        observation::health(client).await.or_fail(|| "cannot get the status of the nodes".to_owned())?;
    if !health.is_from_leader() {
        return Ok(health);
    }
    // Report health even if the backup status cannot be read.
    let backups = nodenomad_admin::backups::status(client).await.unwrap_or_default();
    let backup_oldest_ms = backups.last.as_ref().map(|last| last.oldest_ms).filter(|time_ms| *time_ms > 0);
    let backup_log_ms = backups.log.and_then(|log| log.window_ms());
    let backup_time_ms = backups.last.map(|last| Timestamp(last.at).ms()).filter(|time_ms| *time_ms > 0);
    Ok(Health { backup_time_ms, backup_oldest_ms, backup_log_ms, ..health })
}

/// Returns the members' reports if they have a leader that only this client cannot reach. An election does not end that
/// state, so there is no reason to wait for the timeout.
async fn health_if_leader_is_out_of_reach(client: &Client) -> Option<Health> {
    tokio::time::sleep(LEADER_GRACE).await;
    let reports = probe::members(client).await.ask_peers(client).await;
    let health = observation::from_members(client, reports, None).ok()?.health;
    tokio::time::sleep(LEADER_GRACE).await;
    health.quorum.then_some(health)
}

fn render(health: &Health, verdict: &str, advice: Option<(String, String)>, columns: Option<u16>) -> String {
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
    if !health.quorum {
        rows.insert(
            1,
            ("source", "the members' own reports, because no meta leader has a quorum".to_owned()),
        );
    }
    if health.quorum && !health.is_from_leader() {
        rows.insert(1, ("source", "the reports of the members that this machine reaches".to_owned()));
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
    let warnings = health.workers.iter().filter_map(WorkerView::warning);
    rows.extend(warnings.map(|(text, hint)| ("warning", format!("{text} ({hint})"))));
    rows.extend(health.check_warnings.iter().map(|it| ("warning", format!("{} ({})", it.text, it.hint))));
    for message in health.problems.iter().filter_map(Problem::message) {
        rows.extend([("problem", message.text.clone()), ("try", message.hint.clone())]);
    }
    if let Some((problem, hint)) = advice {
        rows.extend([("problem", problem), ("try", hint)]);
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
    use nodenomad_model::wire::NodeRecord;
    use nodenomad_net::wire::{MapReply, NodeStatus};
    use nodenomad_view::cluster::Cluster;
    use nodenomad_view::cluster::problems::Evidence;

    #[test]
    fn lines_break_between_addresses_on_a_terminal_only() {
        let redis = vec!["127.0.0.1:37379".to_owned(); 5];
        let health = Health { redis, ..Cluster::from_statuses(&MapReply::default(), &[]).health(3) };
        let page = render(&health, "", None, Some(80));
        assert!(page.lines().all(|line| line.len() <= 80), "{page}");
        assert_eq!(page.matches("127.0.0.1:37379").count(), 5);
        assert!(render(&health, "", None, None).contains(&health.redis.join(", ")));
    }

    #[test]
    fn problems_and_the_source_of_the_reports_are_shown() {
        let member = NodeRecord { node: 1, ..NodeRecord::default() };
        let map = MapReply { nodes: vec![member], ..MapReply::default() };
        let page = |free_bytes: u64, outage: Option<&str>| {
            let state = "up".to_owned();
            let statuses =
                [NodeStatus { node: 1, state, free_bytes, reserve_bytes: 9, ..NodeStatus::default() }];
            let cluster = Cluster::from_statuses(&map, &statuses);
            let health = cluster.health_with(Evidence {
                outage,
                replicas: 3,
                nodes: &cluster.nodes(),
                shards: &[],
                observed: cluster.observed(),
            });
            render(&health, "", None, None)
        };
        assert!(!page(9, None).contains("problem") && !page(9, None).contains("source"));
        assert!(page(8, None).contains("n1: disk full"));
        assert!(page(9, Some("no leader responds")).contains("the members' own reports"));
    }
}
