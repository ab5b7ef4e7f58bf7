//! # The backup log: continuous archiving of changes for point-in-time restore
//!
//! ```text
//! backup           backup                     now
//!   |----|----|----|-|--|----|----|----|----|  ^    segments of a few seconds
//!                    |------------^                 a restore reads the previous backup and the segments up to its time
//! ```
//!
//! A *segment* contains every version of every key that was written between two timestamps. Its content does
//! not depend on the shard layout or on the node that wrote it. Segments may therefore overlap, and any set
//! of segments that covers an interval is sufficient.
//!
//! | topic | module |
//! |---|---|
//! | log files, and whether they cover an interval | [`segment`] |
//! | choosing the backup and the segments for a point in time | [`point`] |
//! | reading changes from the cluster into segments | [`write`](mod@write) |
//! | finding the newest version of each key in a log that is larger than memory | [`overlay`] |
//!
//! ## Durability and crash safety
//!
//! A segment is valid once all its files exist. Only then does the writer report it to the cluster, which
//! retains its history from the segment's end on ([`nodenomad_model::metadata::backup`]). The writer always finds the
//! end of the log in the files, never in the cluster metadata.
//!
//! | failure | consequence |
//! |---|---|
//! | the writer crashes within a segment | its files are ignored; the next writer continues after the last complete segment |
//! | the writer crashes before it reports a segment | the cluster retains history slightly longer than necessary |
//! | two writers run at once | segments overlap; file names are random, so no file is written twice |
//! | the cluster prunes changes that were not logged | the read fails; the writer creates a backup and continues from it |
//! | the cluster is recovered, or its disks are restored | the writer starts from a new backup; until then, a restore needs an explicit time |
//! | a file is lost | times from the gap to the next backup cannot be restored; a backup is created within an hour |
//! | the newest files are lost | the same, because the file `last-change` records how far the log must reach |
//!
//! If `last-change` is lost together with the newest files, the log appears to end earlier.
//!
//! ## Invariants and what guards each
//!
//! - A restore yields exactly the state at the requested time: guarded by
//!   `cluster::backup::log::restore_to_any_time_matches_the_recorded_history`.
//! - A restore never reads across a gap in the log: guarded by
//!   `cluster::backup::log::each_missing_log_file_is_detected`,
//!   `cluster::backup::log::log_with_a_missing_tail_is_not_mistaken_for_a_shorter_log`.
//! - A log that has fallen behind the retained history restarts from a new backup: guarded by
//!   `cluster::backup::log::log_restarts_after_its_history_has_expired`.

pub mod segment;
pub mod point;
mod inherited;
pub mod write;
pub mod overlay;
