//! Data jobs: bulk changes that the meta leader runs page by page, and that can be paused, cancelled and undone.
//!
//! | place | content |
//! |---|---|
//! | the cluster metadata | the [`DataJob`]: request, user, spans, state and result |
//! | hidden table `70` | the progress row: the next key and the counts |
//! | hidden table `71` | numbered receipts, each with the keys that one page has changed |
//!
//! **Pages.** A page's rows, its receipt and the progress row commit in one transaction, which has the progress row in
//! its read set. A page therefore applies once, even if two nodes both act as the meta leader.
//!
//! **Halting.** Each change of a job's state increments its generation. After a job has left the state `running`, its
//! worker writes the new generation into the progress row, and only then clears [`DataJob::is_halting`]. A page in
//! progress conflicts with that write, and a later page finds the higher generation. Before the first page, a worker
//! confirms its generation with the meta leader, because the row may also be missing after the job's cleanup.
//!
//! **Reservations.** While a job is unfinished, the meta leader refuses other jobs and changes of definitions in its
//! spans. Deletions queue behind each other instead.
//!
//! **Freezes.** A frozen span refuses all writers except the job, whose writes carry a [`JobClaim`]. The record and
//! the number of the write fence ([`crate::shard::fence`]) change together, and the job raises that number on its shards
//! before its first write.
//!
//! **Undo.** A job copies no values. It holds MVCC history on its shards, and an undo reads each key of a receipt just
//! before the receipt's timestamp. The undo keeps a key that another client has written since.
//!
//! ## Invariants and what guards each
//!
//! - A page applies once: guarded by `cluster::data_jobs::pages::a_migration_changes_each_row_once_despite_faults`.
//! - No page follows a pause or the end: guarded by `cluster::data_jobs::pages::no_page_follows_a_pause`,
//!   `cluster::data_jobs::pages::a_former_leader_cannot_restart_a_cleaned_job`.
//! - A freeze binds a node with outdated metadata: guarded by
//!   `cluster::data_jobs::reservations::a_freeze_binds_a_lagging_node`.
//! - An undo keeps later writes: guarded by `cluster::data_jobs::undo::undo_keeps_later_writes`.

/// The messages of `proto/data_job.proto`.
#[allow(missing_docs, reason = "prost does not document the modules of oneofs")]
pub mod wire {
    include!(concat!(env!("OUT_DIR"), "/nodenomad.data_job.rs"));
}

mod rows;
mod restore;
mod record;
mod registry;

pub use record::{JobRefusal, grants};
pub use registry::{
    Cleanup, DataJobs, JOBS_MAX, RECORDS_PER_USER_MAX, UNDOABLE_PER_USER_MAX, UNFINISHED_MAX, WriteRefusal,
};
pub use restore::{KeyState, RENAMED_PREFIX, Verdict, range_arguments};
pub use rows::{KEPT_EXAMPLES_MAX, is_job_key, progress_key, receipt_key};
pub use wire::job_request::Kind as JobKind;
pub use wire::{
    DataJob, JobClaim, JobOrder, JobPhase, JobProgress, JobRequest, JobState, JobStatus, OnConflict,
    RestoreChoice, RestoreReport,
};

/// How long after the last response that it has confirmed the caller of a job still counts as waiting, in milliseconds.
pub const CALLER_LEASE_MS: u64 = 500;
/// How long a restore from a backup can go without a report from its client, in milliseconds.
pub const RESTORE_LEASE_MS: u64 = 30_000;

#[cfg(test)]
mod tests;
