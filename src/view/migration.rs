//! The view model of a migration, shared by commands and the monitor.

use nodenomad_model::id::{MigrationId, NodeId, ShardId};
use nodenomad_model::jobs::job::migration::Stage;
use nodenomad_model::reports::state::MigrationState;
use nodenomad_model::wording::counted;
use nodenomad_net::wire::{MigrationStatus, NodeStatus, ReplicaStatus};
use serde::{Serialize, Serializer};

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
    /// The check that the new replica has passed: `files`, `majority` or `full`.
    pub check: Option<String>,
    /// Why the migration is waiting, was rolled back or failed.
    pub reason: Option<String>,
    pub started_at_ms: u64,
    /// `None` while the migration is in progress.
    pub ended_at_ms: Option<u64>,
    /// How much longer the migration can be undone.
    pub undo_left_ms: u64,
    /// In the verify stage: how many of how many replicas have computed their digests.
    #[serde(skip)]
    pub digests: Option<(u64, u64)>,
}

/// An action on a migration or a job that has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Control {
    Pause,
    Resume,
    Cancel,
    Undo,
}

impl Control {
    pub fn name(self) -> &'static str {
        match self {
            Control::Pause => "pause",
            Control::Resume => "resume",
            Control::Cancel => "cancel",
            Control::Undo => "undo",
        }
    }

    /// The actions that a migration's state allows.
    pub fn allowed(migration: &MigrationView) -> &'static [Control] {
        match migration.state {
            MigrationState::Running | MigrationState::Waiting => &[Control::Pause, Control::Cancel],
            MigrationState::Paused => &[Control::Resume, Control::Cancel],
            MigrationState::Done if migration.undo_left_ms > 0 => &[Control::Undo],
            _ => &[],
        }
    }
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
            bytes_done: match stage {
                Stage::Prepare | Stage::Transfer => status.bytes_done.min(status.bytes_total),
                _ => status.bytes_total,
            },
            bytes_total: status.bytes_total,
            bytes_per_s: if state == MigrationState::Paused { 0 } else { status.bytes_per_s },
            seconds_left: some(status.left_ms).filter(|_| is_copying).map(|ms| ms.div_ceil(1000)),
            write_pause_us: has_paused.then_some(status.write_pause_us),
            keep_p99_us: some(status.keep_p99_us),
            p99_before_us: some(status.p99_before_us),
            p99_during_us: some(status.p99_during_us),
            p99_after_us: some(status.p99_after_us),
            check: Some(status.check.clone()).filter(|check| !check.is_empty()),
            reason: Some(status.reason.clone()).filter(|reason| !reason.is_empty()),
            started_at_ms: status.started_at_ms,
            ended_at_ms: some(status.ended_at_ms),
            undo_left_ms: status.undo_left_ms,
            digests: None,
        }
    }

    /// Whether the replicas are comparing their digests.
    pub fn is_verifying(&self) -> bool {
        self.stage == Stage::Verify && !self.is_settled()
    }

    /// Adds the progress of the verify stage from the nodes' reports.
    pub fn with_digests(self, nodes: &[NodeStatus]) -> MigrationView {
        if !self.is_verifying() {
            return self;
        }
        let replicas: Vec<(u64, &ReplicaStatus)> = nodes
            .iter()
            .filter_map(|node| Some((node.node, node.replicas.iter().find(|one| one.shard == self.shard)?)))
            .collect();
        // Replicas keep their digests from earlier verifications, in which the new replica took no part.
        let of_target =
            replicas.iter().find(|(node, _)| *node == self.target).map(|(_, one)| one.asked_index);
        let unfinished = replicas.iter().filter(|(_, one)| one.digest.is_empty());
        let asked = unfinished.map(|(_, one)| one.asked_index).max().max(of_target);
        let asked_replicas = replicas.iter().filter(|(_, one)| Some(one.asked_index) == asked);
        let ready = asked_replicas.clone().filter(|(_, one)| !one.digest.is_empty()).count();
        // A sample consists of some voters, without the new replica.
        let all = if asked == of_target { replicas.len() } else { asked_replicas.count() };
        let digests = (all > 0).then_some((ready as u64, all as u64));
        MigrationView { digests, ..self }
    }

    /// The progress of the current stage as `(done, total)`, for a progress bar.
    pub fn progress(&self) -> (u64, u64) {
        match self.stage {
            Stage::Prepare => (0, 1),
            Stage::Transfer => (self.bytes_done, self.bytes_total.max(1)),
            Stage::Verify => self.digests.unwrap_or((1, 1)),
            Stage::Update | Stage::Cleanup => (1, 1),
        }
    }

    /// Describes [`MigrationView::progress`]: the digests computed, or else the bytes copied.
    pub fn progress_text(&self) -> String {
        match self.digests {
            Some((ready, all)) => format!("{ready} of {} computed", counted(all, "digest", "digests")),
            None => self.copied(),
        }
    }

    /// Names and explains the check that the new replica has passed.
    pub fn check_text(&self) -> Option<String> {
        let check = self.check.as_deref()?;
        let meaning = match check {
            "files" => "the copy matches its sender; a scrub compares the rows later",
            "majority" => "the copy matches its sender, whose rows match a majority",
            _ => "the rows of the copy match a majority",
        };
        Some(format!("{check} ({meaning})"))
    }

    pub fn copied(&self) -> String {
        format!("{} of {}", humanize::size(self.bytes_done), humanize::size(self.bytes_total))
    }

    /// Whether the shard has reached its final location, unless the migration is undone.
    pub fn is_settled(&self) -> bool {
        self.state.is_finished()
    }

    /// Whether all work for the migration has ended.
    pub fn is_over(&self) -> bool {
        self.ended_at_ms.is_some()
    }

    /// Describes the migration's effect on client latency, for the periods that had enough requests. Returns `None`
    /// if those say nothing about the migration.
    pub fn latency_summary(&self) -> Option<String> {
        self.p99_during_us.or(self.p99_before_us.and(self.p99_after_us))?;
        let periods =
            [(self.p99_before_us, "before"), (self.p99_during_us, "during"), (self.p99_after_us, "after")];
        let format = |(us, when): (Option<u64>, &str)| Some(format!("{:.1}ms {when}", us? as f64 / 1000.0));
        Some(format!("p99 {}", periods.into_iter().filter_map(format).collect::<Vec<_>>().join(", ")))
    }

    /// Whether the latency after the migration is still being measured.
    pub fn is_awaiting_latency_after(&self) -> bool {
        self.state == MigrationState::Done && self.p99_before_us.is_some() && self.p99_after_us.is_none()
    }

    /// Describes the result in one line.
    pub fn outcome(&self) -> String {
        let (shard, source, target) = (ShardId(self.shard), NodeId(self.source), NodeId(self.target));
        match self.state {
            MigrationState::Done => format!("{shard} moved from {source} to {target}"),
            _ => self.summary(None),
        }
    }

    /// Describes the result of the migration and how to undo it. Only a caller that saw the cutover knows the duration,
    /// because `ended_at_ms` is the end of the undo window.
    pub fn summary(&self, cut_over_at_ms: Option<u64>) -> String {
        let (id, shard) = (MigrationId(self.id), ShardId(self.shard));
        let (source, target) = (NodeId(self.source), NodeId(self.target));
        let took = cut_over_at_ms.map_or(String::new(), |at_ms| {
            format!(" in {}", humanize::format_duration(at_ms.saturating_sub(self.started_at_ms)))
        });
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
                let check = self.check_text().map_or(String::new(), |check| format!("\ncheck: {check}"));
                if shard == ShardId::META {
                    return format!(
                        "{target} replaced {source} as a voter of {shard}{took}, no data was \
                         copied{pause}{check}{latency}{undo}"
                    );
                }
                format!("{shard} moved from {source} to {target}{took}: {size}{pause}{check}{latency}{undo}")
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
    fn the_copy_is_complete_after_the_transfer() {
        assert_eq!(view("transfer", "running").progress_text(), "30.0 MiB of 120.0 MiB");
        assert_eq!(view("verify", "paused").progress_text(), "120.0 MiB of 120.0 MiB");
    }

    #[test]
    fn verification_counts_the_digests_for_its_own_entry() {
        let nodes = |reports: [(u64, &'static str); 4]| {
            let node = |(node, (asked_index, digest)): (u64, (u64, &'static str))| {
                let replica =
                    ReplicaStatus { shard: 3, asked_index, digest: digest.into(), ..Default::default() };
                NodeStatus { node, replicas: vec![replica], ..NodeStatus::default() }
            };
            (1..).zip(reports).map(node).collect::<Vec<_>>()
        };
        let earlier = nodes([(5, "old"), (5, "old"), (5, "old"), (0, "")]);
        assert_eq!(view("verify", "running").with_digests(&earlier).progress(), (0, 4));
        let half = nodes([(9, "new"), (5, "old"), (9, ""), (9, "new")]);
        let verifying = view("verify", "running").with_digests(&half);
        assert_eq!(verifying.progress(), (2, 4));
        assert_eq!(verifying.progress_text(), "2 of 4 digests computed");
        let sample = nodes([(9, "new"), (0, ""), (9, ""), (0, "")]);
        assert_eq!(view("verify", "running").with_digests(&sample).progress(), (1, 2));
        assert_eq!(view("update", "running").with_digests(&half).digests, None);
    }

    #[test]
    fn latency_is_compared_only_where_it_was_measured() {
        let summary = |p99_before_us, p99_during_us, p99_after_us| {
            MigrationView { p99_before_us, p99_during_us, p99_after_us, ..view("cleanup", "done") }
                .latency_summary()
        };
        assert_eq!(summary(Some(6_400), None, None), None);
        assert_eq!(summary(Some(6_400), Some(9_000), None).unwrap(), "p99 6.4ms before, 9.0ms during");
        assert_eq!(summary(Some(6_400), None, Some(6_000)).unwrap(), "p99 6.4ms before, 6.0ms after");
        assert_eq!(summary(None, Some(9_000), Some(6_000)).unwrap(), "p99 9.0ms during, 6.0ms after");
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
            done.summary(Some(4_000)),
            "s3 moved from n1 to n4 in 3s: 120.0 MiB, writes waited at most 13ms\nundo within 1m: nomad migrate undo m7"
        );
        let later = MigrationView { ended_at_ms: Some(64_000), undo_left_ms: 0, ..done };
        assert_eq!(later.summary(None), "s3 moved from n1 to n4: 120.0 MiB, writes waited at most 13ms");
        let checked = MigrationView { check: Some("full".to_owned()), ..later };
        assert!(checked.summary(None).ends_with("13ms\ncheck: full (the rows of the copy match a majority)"));
        let back =
            MigrationView { reason: Some("it was cancelled".to_owned()), ..view("transfer", "rolled_back") };
        assert_eq!(back.summary(None), "s3 stayed on n1: it was cancelled");
        assert_eq!(view("cleanup", "undone").summary(None), "s3 is back on n1, as it was before m7");
    }
}
