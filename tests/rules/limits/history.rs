//! Limits on the history of load, events, settings and backup runs.

use nodenomad_model::metadata::{backup_runs, setting_history};
use nodenomad_model::reports::{load_history, timeline};
use nodenomad_node::features::audit::files::SCAN_MAX_BYTES;
use nodenomad_node::features::history_recorder::{READERS_MAX, files, recent_log, recorder};

use super::{NO_TEST, Row, bytes, ms};

pub fn rows() -> Vec<Row> {
    vec![
        (
            "age of a node's load history",
            ms(load_history::SPAN_MAX_MS),
            "older steps are overwritten",
            "node::features::history_recorder::load_matches_a_model_past_the_end_of_every_ring",
        ),
        (
            "points in one query of the load history",
            load_history::POINTS_MAX.to_string(),
            "the request is rejected",
            "model::reports::load_history::malformed_windows_are_rejected",
        ),
        (
            "events that a node keeps, and separately its leader changes",
            files::EVENTS_MAX.to_string(),
            "the oldest are overwritten",
            "node::features::history_recorder::timeline_keeps_the_newest_events_across_restarts",
        ),
        (
            "events in one page",
            timeline::PAGE_EVENTS_MAX.to_string(),
            "the request is rejected",
            "process::history::malformed_queries_are_rejected",
        ),
        (
            "end of each node's audit log that `nomad events` searches",
            bytes(SCAN_MAX_BYTES),
            "older entries are only in the node's files",
            NO_TEST,
        ),
        (
            "age of a node's history of its heaviest clients",
            ms(files::CLIENTS_RESOLUTION.kept_ms),
            "older minutes are overwritten",
            NO_TEST,
        ),
        (
            "log lines of each node in `nomad debug bundle`",
            recent_log::LINES_MAX.to_string(),
            "the oldest are dropped",
            NO_TEST,
        ),
        (
            "internal: open alerts per node",
            timeline::ALERTS_MAX.to_string(),
            "further problems are not recorded",
            "model::reports::timeline::lasting_problem_becomes_one_alert_with_a_start_and_an_end",
        ),
        (
            "internal: free disk space that the history leaves unused",
            bytes(files::FREE_MIN_BYTES),
            "the history has a gap",
            "node::features::history_recorder::nothing_is_written_to_a_nearly_full_disk",
        ),
        (
            "internal: history updates waiting for the disk",
            recorder::QUEUE_MAX.to_string(),
            "the history has a gap",
            NO_TEST,
        ),
        (
            "internal: history queries that a node executes at once",
            READERS_MAX.to_string(),
            "further queries wait",
            NO_TEST,
        ),
        (
            "changes in the history of settings",
            setting_history::CHANGES_MAX.to_string(),
            "the oldest change is dropped, unless it is the last change of its setting",
            "process::history::setting_history_is_bounded_and_names_the_user",
        ),
        (
            "internal: backups and restores whose progress is listed",
            backup_runs::RUNS_MAX.to_string(),
            "the oldest ended run is dropped; if none has ended, the new run is not listed",
            "model::metadata::backup_runs::full_list_drops_only_ended_runs",
        ),
    ]
}
