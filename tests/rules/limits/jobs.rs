//! Limits on data jobs and their undo.

use nodenomad_model::jobs::data_job::{
    JOBS_MAX, KEPT_EXAMPLES_MAX, RECORDS_PER_USER_MAX, RESTORE_LEASE_MS, UNDOABLE_PER_USER_MAX,
    UNFINISHED_MAX,
};
use nodenomad_model::metadata::backup::{HELD_MAX_BYTES, HELD_MAX_TIMES};
use nodenomad_node::meta::controller::records::data_job_plans::JOB_REQUEST_MAX_BYTES;
use nodenomad_operator::KEPT_KEYS_MAX;

use super::{NO_TEST, Row, bytes, ms};

pub fn rows() -> Vec<Row> {
    vec![
        ("unfinished jobs in a cluster", UNFINISHED_MAX.to_string(), "busy error", NO_TEST),
        (
            "request of a job, with its schema and expressions",
            bytes(JOB_REQUEST_MAX_BYTES),
            "rejected",
            NO_TEST,
        ),
        (
            "ended jobs of one user that keep their undo window (`data_undo_window_ms`)",
            UNDOABLE_PER_USER_MAX.to_string(),
            "the oldest can no longer be undone",
            "model::jobs::data_job::surplus_jobs_lose_their_windows_unless_an_undo_needs_them",
        ),
        (
            "history held for undo per shard; it is a quarter less while a backup or the backup log holds history",
            format!(
                "{HELD_MAX_TIMES} times the size of the shard's live data, or {} if that is more",
                bytes(HELD_MAX_BYTES)
            ),
            "the jobs on that shard can no longer be undone, and the restore of its history cut is refused",
            "model::jobs::data_job::a_job_holds_only_its_own_shards_and_gives_way_to_backups",
        ),
        (
            "ended jobs that stay listed for one user; for a cluster",
            format!("{RECORDS_PER_USER_MAX}; {JOBS_MAX}"),
            "the oldest is pruned",
            NO_TEST,
        ),
        (
            "internal: kept keys that a job's status names",
            KEPT_EXAMPLES_MAX.to_string(),
            "`nomad job show ID --kept` lists all",
            NO_TEST,
        ),
        (
            "internal: kept keys in one response of `/v1/jobs/ID/kept`",
            KEPT_KEYS_MAX.to_string(),
            "the result is paginated",
            "http::jobs::an_undo_restores_deleted_keys_and_lists_those_written_since",
        ),
        (
            "time between two reports of the client that restores a backup",
            ms(RESTORE_LEASE_MS),
            "the job ends as incomplete, and releases its keys",
            NO_TEST,
        ),
    ]
}
