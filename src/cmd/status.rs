//! `nomad status`: a summary of the cluster's health.

use crate::cluster::global::Global;
use crate::cluster::{probe, session};
use crate::config;
use crate::input::watch_args::WatchArgs;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::ui::Ui;
use crate::output::{format, table};
use nodenomad_client::Client;
use nodenomad_model::id::NodeId;
use nodenomad_model::time::Timestamp;
use nodenomad_model::wording::counted;
use nodenomad_tui::humanize::short_duration;
use nodenomad_tui::view::{Cluster, Health};
use nodenomad_view::advice::advice;
use nodenomad_view::workers::{self, WorkerView};

/// The summary lists at most this many data classes.
const CLASSES_SHOWN_MAX: usize = 8;

/// Show whether the cluster is healthy
///
/// The cluster is healthy if every node is up and every shard has a leader and all its replicas. Exits with
/// code 1 otherwise. A stopped or lagging view and an unfinished schema change are only warnings.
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
            let health = match health(&client).await {
                Err(failure) if failure.exit == Exit::Unreachable => {
                    return Err(probe::explain(&client, failure).await);
                }
                health => health?,
            };
            let advice = advice(&client, &health).await;
            let verdict = if health.healthy { "healthy" } else { "not healthy" };
            ui.show(&health, || render(&health, verdict, advice), || verdict.to_owned())?;
            Ok(if health.healthy { Exit::Done } else { Exit::No })
        };
        self.watch.show(&ui, show_once).await
    }
}

/// Fetches the current health of the cluster.
pub async fn health(client: &Client) -> Result<Health, Failure> {
    // Report health even if the caller cannot read the settings.
    let replicas = async { Ok(config::fetch_settings(client).await.unwrap_or_default().replicas) };
    // In parallel, so that a cluster without a quorum costs one timeout.
    let reports = async {
        let status =
            client.status_with_workers().await.or_fail(|| "cannot get the status of the nodes".to_owned())?;
        Ok::<_, Failure>((status, session::map(client).await?))
    };
    let (replicas, ((status, tasks), map)) = tokio::try_join!(replicas, reports)?;
    let cluster = Cluster::new(&map, &status);
    let health =
        Health { workers: workers::views(&tasks, |node| cluster.is_up(node)), ..cluster.health(replicas) };
    // Likewise, report health even if the backup status cannot be read.
    let backups = nodenomad_admin::backups::status(client).await.unwrap_or_default();
    let backup_oldest_ms = backups.last.as_ref().map(|last| last.oldest_ms).filter(|time_ms| *time_ms > 0);
    let backup_log_ms = backups.log.and_then(|log| log.window_ms());
    let backup_time_ms = backups.last.map(|last| Timestamp(last.at).ms()).filter(|time_ms| *time_ms > 0);
    Ok(Health { backup_time_ms, backup_oldest_ms, backup_log_ms, ..health })
}

fn render(health: &Health, verdict: &str, advice: Option<(String, &str)>) -> String {
    let nodes = match health.nodes - health.nodes_up {
        0 => format!("{}, all up", health.nodes),
        down => format!("{}, {down} not up", health.nodes),
    };
    let full: Vec<String> = health.full_disks.iter().map(|node| NodeId(*node).to_string()).collect();
    let mut rows = vec![
        ("cluster", format!("{} ({verdict})", health.cluster_id)),
        ("nodes", nodes),
        ("shards", format::count(health.shards)),
        ("leaderless", format::count(health.leaderless)),
        ("under-replicated", format::count(health.under_replicated)),
        ("map", format!("version {}", health.map_epoch)),
    ];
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
    if !full.is_empty() {
        rows.push((
            "full disks",
            format!("{}: writes that add data are refused (nomad doctor)", full.join(", ")),
        ));
    }
    let warnings = health.workers.iter().filter_map(WorkerView::warning);
    rows.extend(warnings.map(|(text, hint)| ("warning", format!("{text} ({hint})"))));
    if let Some((problem, hint)) = advice {
        rows.extend([("problem", problem), ("try", hint.to_owned())]);
    }
    table::pairs(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disks_are_listed() {
        let healthy = Health {
            cluster_id: "c".into(),
            healthy: true,
            nodes: 3,
            nodes_up: 3,
            shards: 1,
            leaderless: 0,
            under_replicated: 0,
            map_epoch: 1,
            regions: Vec::new(),
            outbox: None,
            classes: Vec::new(),
            full_disks: Vec::new(),
            certificate_left_ms: None,
            redis: Vec::new(),
            backup_time_ms: None,
            backup_oldest_ms: None,
            backup_log_ms: None,
            workers: Vec::new(),
        };
        assert!(!render(&healthy, "healthy", None).contains("disk"));
        let full = Health { full_disks: vec![1, 3], ..healthy };
        assert!(
            render(&full, "healthy", None)
                .contains("full disks        n1, n3: writes that add data are refused")
        );
    }
}
