//! # Incremental backups and point-in-time restore
//!
//! This crate is built on `client`. It reads and writes a cluster like any other program, over the network or
//! from inside a node, and relies on the client's guarantees for snapshots and transactions.
//!
//! | topic | modules |
//! |---|---|
//! | storage: a folder or an S3 bucket | [`location`] |
//! | file formats: encryption, the rows of a key range, the description of a backup | [`encryption`], [`chunk`], [`manifest`] |
//! | partial backups | [`prefix`]; [`repository`] keeps them apart from full backups |
//! | data classes, and the keys that they exclude | [`classes`] |
//! | Redis function libraries | [`functions`] |
//! | the definitions in backups and in the log | [`catalog_rows`] |
//! | layout of a backup location | [`head`], [`repository`]; `format.md` explains how to read it without this program |
//! | creating, verifying and pruning backups | [`plan`], [`history_hold`], [`create`]; [`rows`], [`check`]; [`retention`] |
//! | reporting the progress of backups and restores to the cluster | [`run_report`] |
//! | the log of all changes between backups | [`log`] |
//! | restoring a backup into a cluster | [`presplit`], [`restore`], [`collections`], [`views`], `resume`; [`preview`] counts keys without a cluster |
//! | turning the data of a cluster that has lost its quorum into a backup | [`recovery`] |
//! | what restores share with the undo of a data job | [`conflicts`], [`catalog`], [`row_writes`], [`size_limit`], [`graphs`] |
//! | restoring keys from the cluster's own MVCC history | [`history_restore`] |
//! | complete exports as JSON lines, and their import | [`export`] |
//!
//! A backup lists every key that existed, and either contains its value or refers to a chunk that does. Each
//! backup can therefore be restored on its own, and a reader detects missing data. The cluster need not
//! retain history between two backups: a key was deleted if the next backup does not list it.

#![forbid(unsafe_code)]

pub mod location;
pub mod encryption;
pub mod chunk;
pub mod prefix;
pub mod classes;
pub mod functions;
pub mod catalog_rows;
mod migration_rows;
pub mod manifest;
pub mod views;
pub mod catalog;
pub mod error;
pub mod head;
pub mod repository;
pub mod rows;
mod cursor;
pub mod plan;
pub mod check;
pub mod history_hold;
pub mod run_report;
pub mod create;
pub mod log;
pub mod retention;
pub mod recovery;
pub mod collections;
mod resume;
pub mod row_writes;
pub mod size_limit;
pub mod graphs;
pub mod conflicts;
pub mod restore;
pub mod preview;
pub mod presplit;
pub mod history_restore;
pub mod export;
pub mod fuzzing;
