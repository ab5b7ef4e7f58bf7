//! # View models of the cluster
//!
//! This crate turns the cluster's responses into what operators see: nodes, shards, migrations, plans, settings,
//! users and health messages. The command line, `nomad top` and the HTTP gateway all use it, so they report the same
//! figures in the same words.
//!
//! Guarantees: field names that derive `Serialize` are part of the stable `-o json` output. A function that takes a
//! client only reads, with that client's permissions. All other functions are pure.
//!
//! This crate does not access the terminal, the environment or files.

#![forbid(unsafe_code)]

pub mod escape;
pub mod humanize;
pub mod key_bounds;
pub mod batch;
pub mod browse;
pub mod watch;
pub mod severity;
pub mod clients;
mod message;
pub mod node_names;
pub mod probe;
pub mod links;
pub mod can_stop;
pub mod classes;
pub mod jobs;
pub mod workers;
pub mod cluster;
pub mod migration;
pub mod plan;
pub mod activity;
pub mod history;
mod latency_spike;
mod backups;
pub mod view_model;
pub mod access;
pub mod audit;
pub mod metadata;
pub mod settings;
pub mod schema;
pub mod ring;
pub mod observation;
pub mod upgrade;
pub mod advice;
pub mod capacity;
pub mod findings;
