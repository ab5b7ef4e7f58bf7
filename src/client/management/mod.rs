//! Requests that manage the cluster and its data: status, classes, data jobs, scrubs and recoveries.

pub(super) mod tier_change;
pub(super) mod admin;
pub(super) mod class;
pub(super) mod bulk;
pub(super) mod data_jobs;
pub(super) mod deletion;
pub(super) mod scrub;
pub(super) mod recovery;
pub(super) mod diagnostics;
