//! Admin requests that store definitions in the cluster metadata: schemas, views, feeds, settings, scripts, backups and data jobs.

pub mod fences;
pub mod data_job_plans;
pub mod data_jobs;
pub mod schemas;
pub mod settings;
pub mod scripts;
pub mod backups;
pub mod available_writes;
pub mod views;
pub mod feeds;
pub mod history_cuts;
