//! The node's history: its past load, the load of the shards that it led, and a timeline of events and alerts.
//!
//! The history is kept in fixed-size ring files in `history/`, outside the replicated data, so it can be read without
//! a quorum. The [`recorder`] measures, [`files`] stores, and [`HistoryReader`] answers queries. A query for the whole
//! cluster asks every node. The rules are in [`nodenomad_model::reports::load_history`] and [`nodenomad_model::reports::timeline`].
//!
//! The response to a query for events also has those of the audit log and of the history of settings.
//!
//! The files are never synced, and nothing depends on them. They can be deleted while the node is stopped.
//!
//! ## Invariants and what guards each
//!
//! - A query returns what was recorded or a gap, never data of another time, also after the rings have wrapped and the
//!   clock has jumped: guarded by `tests::load_matches_a_model_past_the_end_of_every_ring`.
//! - A torn or damaged slot loses only that slot: guarded by `tests::damage_loses_only_the_damaged_slot`.
//! - The files are bounded: guarded by `tests::timeline_keeps_the_newest_events_across_restarts`,
//!   `tests::files_of_shards_that_are_no_longer_led_expire`.
//! - The history does not use the last free disk space: guarded by `tests::nothing_is_written_to_a_nearly_full_disk`.
//!
//! Only history queries wait for these files. On a hung disk the recorder's queue fills, and measurements are dropped.

mod ring_file;
pub mod files;
mod audit_events;
pub mod recent_log;
mod sampler;
pub mod recorder;

use std::io;
use std::sync::{Arc, OnceLock};

use nodenomad_machine::disk::Disk;
use nodenomad_model::id::ShardId;
use nodenomad_model::reason::UNKNOWN_HISTORY_QUERY;
use nodenomad_model::reports::load_history::{InvalidWindow, Window};
use nodenomad_model::reports::timeline::{NewestEvents, PAGE_EVENTS_MAX, setting_event};
use nodenomad_model::wire::SettingHistory;
use nodenomad_net::exec::Exec;
use nodenomad_net::wire::{HistoryReply, HistoryRequest, LoadQuery, history_request::Query};
use tokio::sync::Semaphore;

/// Maximum number of queries that read the files at the same time. Further queries wait.
pub const READERS_MAX: usize = 2;
/// Maximum size of the metrics in a response. Further lines are omitted.
const METRICS_MAX_BYTES: usize = 1 << 20;

/// Renders the node's metrics.
type MetricsText = Arc<dyn Fn() -> String + Send + Sync>;

/// Why a query failed.
#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    #[error("{UNKNOWN_HISTORY_QUERY}")]
    Empty,
    #[error(transparent)]
    Query(#[from] InvalidWindow),
    #[error("cannot read the history files: {0}")]
    Disk(#[from] io::Error),
}

/// Answers queries from this node's history files.
pub struct HistoryReader {
    disk: Arc<dyn Disk>,
    exec: Exec,
    readers: Arc<Semaphore>,
    metrics: OnceLock<MetricsText>,
}

impl HistoryReader {
    pub fn new(disk: Arc<dyn Disk>, exec: Exec) -> HistoryReader {
        HistoryReader { disk, exec, readers: Arc::new(Semaphore::new(READERS_MAX)), metrics: OnceLock::new() }
    }

    /// Supplies the metrics for the diagnostics. They are younger than the reader.
    pub fn export_metrics(&self, text: impl Fn() -> String + Send + Sync + 'static) {
        self.metrics.get_or_init(|| Arc::new(text));
    }

    /// The caller has checked the permission to read the audit log.
    pub async fn read(
        &self,
        request: HistoryRequest,
        settings: SettingHistory,
        now_ms: u64,
    ) -> Result<HistoryReply, HistoryError> {
        let query = request.query.ok_or(HistoryError::Empty)?;
        let (disk, permit) = (self.disk.clone(), self.readers.clone().acquire_owned().await);
        let metrics = self.metrics.get().cloned();
        let read = move || {
            // The thread keeps the permit after the request has timed out, so a hung disk cannot pile up threads.
            let _permit = permit;
            let mut reply = HistoryReply::default();
            match query {
                Query::Load(LoadQuery { shard, start_ms, step_ms, points }) => {
                    let (window, shard) = (Window { start_ms, step_ms, points }, shard.map(ShardId));
                    let (resolution, steps) = window.steps(files::resolutions(shard))?;
                    reply.points = files::read_load(&*disk, shard, window, resolution, steps)?;
                }
                Query::Events(query) => {
                    let mut newest = NewestEvents::new((query.limit as usize).min(PAGE_EVENTS_MAX + 1));
                    newest.extend(files::read_events(&*disk, &query, now_ms)?);
                    newest.extend(settings.changes.iter().map(setting_event).filter(|it| query.selects(it)));
                    if query.includes_audit {
                        audit_events::read(disk, &query, &mut newest)?;
                    }
                    reply.events = newest.into_vec();
                }
                Query::PastClients(period) => reply.past_clients = files::read_clients(&*disk, period)?,
                Query::Diagnostics(_) => {
                    reply.log_lines = recent_log::lines();
                    let text = metrics.map(|text| text()).unwrap_or_default();
                    let lines = text.split_inclusive('\n').filter(|line| !line.contains("prefix=\""));
                    for line in lines {
                        if reply.metrics.len() + line.len() <= METRICS_MAX_BYTES {
                            reply.metrics += line;
                        }
                    }
                }
                // Hot keys are not stored. The request handler takes them from the replica.
                Query::HotKeys(_) => {}
            }
            Ok(reply)
        };
        self.exec.low_priority(read).await
    }
}

#[cfg(test)]
mod tests;
