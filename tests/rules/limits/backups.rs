//! Limits on backups, restores and history.

use nodenomad_backup::{create, export, history_restore, location};
use nodenomad_model::metadata::backup;
use nodenomad_model::shard::retention;
use nodenomad_node::meta::controller::records::backups;
use nodenomad_store as store;

use super::{NO_TEST, Row, bytes, duration, ms};

pub fn rows() -> Vec<Row> {
    vec![
        (
            "keys that `nomad restore --from history` changes atomically; bytes that it writes to them",
            format!("{}; {}", history_restore::CHANGES_MAX, bytes(history_restore::CHANGES_MAX_BYTES)),
            "a larger restore is applied in several batches",
            "process::cli_backup::lost_data_is_restored",
        ),
        (
            "history per shard",
            format!(
                "the size of the shard's live data, or {} if that is more",
                bytes(retention::HISTORY_FREE_BYTES)
            ),
            "`retention_ms` is reduced proportionally, but not below the time that a commit may take",
            "model::shard::retention::retention_shrinks_with_history_size_but_outlasts_a_commit",
        ),
        (
            "backups that hold history at the same time; duration of a hold unless it is renewed",
            format!("{}; {}", backup::HOLDS_MAX, ms(backup::HOLD_MAX_MS)),
            "further backups run without a hold; the hold expires",
            "cluster::backup::history_holds_are_bounded",
        ),
        (
            "history held for backups per shard",
            format!(
                "{} times the size of the shard's live data, or {} if that is more",
                backup::HELD_MAX_TIMES,
                bytes(backup::HELD_MAX_BYTES)
            ),
            "the history is pruned as usual, and the backup continues at a later timestamp",
            "model::metadata::backup::holds_protect_history_until_they_expire",
        ),
        (
            "retention period of the backup log",
            format!(
                "{} hour to {} days",
                backup::LOG_KEEP_MIN_MS / 3_600_000,
                backup::LOG_KEEP_MAX_MS / 86_400_000
            ),
            "rejected",
            "cluster::backup::log::log_restarts_after_its_history_has_expired",
        ),
        (
            "internal: size of a backup file; length of its name",
            format!("{}; {}", bytes(location::FILE_MAX_BYTES), bytes(location::NAME_MAX_BYTES)),
            "rejected",
            "backup::location::tests::folder_rejects_invalid_paths_and_oversized_files",
        ),
        (
            "files in one listing of a backup location",
            location::FILES_MAX.to_string(),
            "rejected",
            "backup::location::tests::listing_size_is_limited",
        ),
        (
            "time for one file operation at a backup location",
            duration(location::OPERATION_TIMEOUT),
            "the location is reported as temporarily unavailable",
            "backup::location::tests::write_to_hung_disk_times_out",
        ),
        (
            "interval between scheduled backups",
            format!("{} to {}", ms(backup::INTERVAL_MIN_MS), ms(backup::INTERVAL_MAX_MS)),
            "rejected",
            NO_TEST,
        ),
        (
            "time for a node to test the location of a new schedule or log",
            duration(backups::PROBE_TIMEOUT),
            "the schedule or log is rejected",
            "cluster::backup::log::a_log_to_an_unresponsive_location_is_refused",
        ),
        ("queued tests of backup locations", backups::PROBES_MAX.to_string(), "busy error", NO_TEST),
        ("length of the location of a schedule or log", bytes(backups::TEXT_MAX_BYTES), "rejected", NO_TEST),
        (
            "internal: keys per checksum request, with which a backup verifies its scan; bytes per such request",
            format!("{}; {}", store::CHECKSUM_KEYS_MAX, bytes(store::CHECKSUM_MAX_BYTES)),
            "the result is paginated",
            NO_TEST,
        ),
        (
            "consecutive restarts of a backup at a later timestamp without progress",
            create::RESTARTS_WITHOUT_PROGRESS_MAX.to_string(),
            "the backup fails",
            NO_TEST,
        ),
        (
            "length of a line of a complete export",
            bytes(export::LINE_MAX_BYTES),
            "the export or the import fails",
            NO_TEST,
        ),
    ]
}
