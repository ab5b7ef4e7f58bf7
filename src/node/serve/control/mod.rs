//! The handlers of requests about the cluster: its formation, data jobs, recoveries and status.

pub(super) mod formation;
pub(super) mod data_jobs;
pub(super) mod recovery;
pub(super) mod stop_evidence;
pub(super) mod monitor;
