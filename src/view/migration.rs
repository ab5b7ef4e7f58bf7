//! The view model of a migration, shared by commands and the monitor.

use serde::{Serialize, Serializer};

use nodenomad_model::id::{MigrationId, NodeId, ShardId};
use nodenomad_model::job::migration::Stage;
use nodenomad_model::state::MigrationState;
use nodenomad_net::wire::MigrationStatus;

use super::humanize;

/// The status of a migration: one line of `-o jsonl`, or one element of `migrate ls -o json`.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct MigrationView {
    pub id: u64,
    /// The same ID, under the field name that events use.
    pub migration: u64,
    pub shard: u64,
    pub source: u64,
    pub target: u64,
    #[serde(serialize_with = "as_word")]
    pub stage: Stage,
    pub state: MigrationState,
    pub bytes_done: u64,
    pub bytes_total: u64,
    pub bytes_per_s: u64,
    /// Estimated time remaining, or `None` if unknown.
    pub seconds_left: Option<u64>,
    /// The longest time that a write waited for the cutover, or `None` if the cutover has not started.
    pub write_pause_us: Option<u64>,
    /// The transfer is throttled while p99 latency exceeds this value. If `None`, the transfer runs at full
    /// speed or follows the cluster settings.
    pub keep_p99_us: Option<u64>,
    /// The p99 request latency on the migration's nodes before it started, from then until the cutover, and
    /// after the cutover. `None` if there were too few requests.
    pub p99_before_us: Option<u64>,
    pub p99_during_us: Option<u64>,
    pub p99_after_us: Option<u64>,
    /// Why the migration is waiting, was rolled back or failed.
    pub reason: Option<String>,
    pub started_at_ms: u64,
    /// `None` while the migration is in progress.
    pub ended_at_ms: Option<u64>,
    /// How much longer the migration can be undone.
    pub undo_left_ms: u64,
}

impl MigrationView {
    pub fn new(status: &MigrationStatus) -> MigrationView {
        let some = |number: u64| Some(number).filter(|number| *number != 0);
        // The pause can be zero after a cutover, if no client was writing at that time.
        let (stage, state) = (Stage::from_name(&status.stage), status.condition());
        let has_paused =
            status.write_pause_us != 0 || matches!(state, MigrationState::Done | MigrationState::Undone);
        let is_copying = stage <= Stage::Transfer && state == MigrationState::Running;
        MigrationView {
            id: status.id,
            migration: status.id,
            shard: status.shard,
            source: status.source_node,
            target: status.target_node,
            stage,
            state,
            bytes_done: status.bytes_done,
            bytes_total: status.bytes_total,
            bytes_per_s: status.bytes_per_s,
            seconds_left: some(status.left_ms).filter(|_| is_copying).map(|ms| ms.div_ceil(1000)),
            write_pause_us: Some(status.write_pause_us).filter(|_| has_paused),
            keep_p99_us: some(status.keep_p99_us),
            p99_before_us: some(status.p99_before_us),
            p99_during_us: some(status.p99_during_us),
            p99_after_us: some(status.p99_after_us),
            reason: Some(status.reason.clone()).filter(|reason| !reason.is_empty()),
            started_at_ms: status.started_at_ms,
            ended_at_ms: some(status.ended_at_ms),
            undo_left_ms: status.undo_left_ms,
        }
    }

    /// The progress as `(done, total)`, for a progress bar. It is empty before the transfer and full after
    /// it.
    pub fn progress(&self) -> (u64, u64) {
        match self.stage {
            Stage::Prepare => (0, 1),
            Stage::Transfer => (self.bytes_done, self.bytes_total.max(1)),
            _ => (1, 1),
        }
    }

    /// Whether the shard has reached its final location, unless the migration is undone.
    pub fn is_settled(&self) -> bool {
        self.state.is_finished()
    }

    /// Whether all work for the migration has ended.
    pub fn is_over(&self) -> bool {
        self.ended_at_ms.is_some()
    }

    /// Describes the migration's effect on client latency. Returns `None` if there were too few requests to
    /// measure it.
    pub fn latency_summary(&self) -> Option<String> {
        let format_ms =
            |us: Option<u64>| us.map_or("-".to_owned(), |us| format!("{:.1}ms", us as f64 / 1000.0));
        self.p99_before_us.or(self.p99_during_us)?;
        let [before, during, after] =
            [self.p99_before_us, self.p99_during_us, self.p99_after_us].map(format_ms);
        Some(format!("p99 {before} before, {during} during, {after} after"))
    }

    /// Whether the latency after the migration is still being measured.
    pub fn is_awaiting_latency_after(&self) -> bool {
        self.state == MigrationState::Done && self.p99_before_us.is_some() && self.p99_after_us.is_none()
    }

    /// Describes the result in one line. It omits the duration, which is known only at the time of the cutover.
    pub fn outcome(&self) -> String {
        let (shard, source, target) = (ShardId(self.shard), NodeId(self.source), NodeId(self.target));
        match self.state {
            MigrationState::Done => format!("{shard} moved from {source} to {target}"),
            _ => self.summary(self.started_at_ms),
        }
    }

    /// Describes the result of the migration and how to undo it.
    pub fn summary(&self, now_ms: u64) -> String {
        let (id, shard) = (MigrationId(self.id), ShardId(self.shard));
        let (source, target) = (NodeId(self.source), NodeId(self.target));
        let took =
            humanize::format_duration(self.ended_at_ms.unwrap_or(now_ms).saturating_sub(self.started_at_ms));
        let because = self.reason.as_ref().map_or(String::new(), |reason| format!(": {reason}"));
        match self.state {
            MigrationState::Done => {
                let pause = self.write_pause_us.filter(|us| *us > 0).map_or(String::new(), |us| {
                    format!(", writes waited at most {}", humanize::format_duration(us.div_ceil(1000)))
                });
                let undo = match self.undo_left_ms {
                    0 => String::new(),
                    ms => format!("\nundo within {}: nomad migrate undo {id}", humanize::format_duration(ms)),
                };
                let size = humanize::size(self.bytes_total);
                let latency = self
                    .latency_summary()
                    .map_or(String::new(), |latency| format!("\nclient latency: {latency}"));
                if shard == ShardId::META {
                    return format!(
                        "{target} replaced {source} as a voter of {shard} in {took}, no data was \
                         copied{pause}{latency}{undo}"
                    );
                }
                format!("{shard} moved from {source} to {target} in {took}: {size}{pause}{latency}{undo}")
            }
            MigrationState::Undone if shard == ShardId::META => {
                format!("{source} is a voter of {shard} again, as it was before {id}")
            }
            MigrationState::Undone => format!("{shard} is back on {source}, as it was before {id}"),
            MigrationState::RolledBack => format!("{shard} stayed on {source}{because}"),
            _ => format!("{id} has failed{because}; see: nomad shard show {shard}"),
        }
    }
}

fn as_word<S: Serializer>(stage: &Stage, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(stage)
}

/// Formats the stages, marking each as completed, current or pending.
pub fn stages(view: &MigrationView) -> String {
    let at = Stage::ALL.iter().position(|stage| *stage == view.stage).unwrap_or(0);
    let symbol = |n: usize| match n {
        _ if n < at || (n == at && view.is_settled()) => "✓",
        _ if n > at => "·",
        _ if view.state == MigrationState::Running => "▶",
        _ => "‖",
    };
    let stage = |(n, stage): (usize, &Stage)| format!("{} {stage}", symbol(n));
    Stage::ALL.iter().enumerate().map(stage).collect::<Vec<_>>().join("  ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(stage: &str, state: &str) -> MigrationView {
        MigrationView::new(&MigrationStatus {
            id: 7,
            shard: 3,
            source_node: 1,
            target_node: 4,
            stage: stage.to_owned(),
            state: state.to_owned(),
            bytes_done: 30 << 20,
            bytes_total: 120 << 20,
            bytes_per_s: 20 << 20,
            left_ms: 4_500,
            started_at_ms: 1_000,
            ..MigrationStatus::default()
        })
    }

    #[test]
    fn stages_mark_the_current_stage() {
        let line = |stage, state| stages(&view(stage, state));
        assert_eq!(line("prepare", "running"), "▶ prepare  · transfer  · verify  · update  · cleanup");
        assert_eq!(line("transfer", "paused"), "✓ prepare  ‖ transfer  · verify  · update  · cleanup");
        assert_eq!(line("cleanup", "done"), "✓ prepare  ✓ transfer  ✓ verify  ✓ update  ✓ cleanup");
    }

    #[test]
    fn the_bar_is_empty_before_and_full_after_the_transfer() {
        assert_eq!(view("prepare", "running").progress(), (0, 1));
        assert_eq!(view("transfer", "running").progress(), (30 << 20, 120 << 20));
        assert_eq!(view("verify", "running").progress(), (1, 1));
    }

    #[test]
    fn time_left_is_reported_only_during_the_transfer() {
        assert_eq!(view("transfer", "running").seconds_left, Some(5));
        assert_eq!(view("verify", "running").seconds_left, None);
        assert_eq!(view("transfer", "paused").seconds_left, None);
    }

    #[test]
    fn summary_states_the_result_and_the_undo_command() {
        let done =
            MigrationView { write_pause_us: Some(12_345), undo_left_ms: 60_000, ..view("cleanup", "done") };
        assert_eq!(
            done.summary(4_000),
            "s3 moved from n1 to n4 in 3s: 120.0 MiB, writes waited at most 13ms\nundo within 1m: nomad migrate undo m7"
        );
        let back =
            MigrationView { reason: Some("it was cancelled".to_owned()), ..view("transfer", "rolled_back") };
        assert_eq!(back.summary(4_000), "s3 stayed on n1: it was cancelled");
        assert_eq!(view("cleanup", "undone").summary(4_000), "s3 is back on n1, as it was before m7");
    }
}
