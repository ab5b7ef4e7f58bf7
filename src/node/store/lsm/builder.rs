//! Writes sorted versions to one or more runs, with MVCC garbage collection.
//!
//! Flushes, compactions and conversions all write through this module, so the rule for discarding a version is in one
//! place. A version is discarded if it was replaced at or below the watermark. A tombstone or an expired version at or
//! below the watermark is discarded only if no run lies below the output, because it hides the older versions there.

use std::sync::Arc;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::shard::evaluate::ShardState;
use nodenomad_runs::{BoundedRun, Row, RunError, RunWriter, WriterOptions};

use super::directory::{Reservation, RunDirectory};
use super::manifest::{Manifest, Partition, RunRef, stored_key};
use super::summary::{Bucket, Summary, Timeline};

/// What a [`RunBuilder`] keeps, and where it starts a new run.
pub struct BuildOptions {
    /// The watermark in the manifest that will list the output, or an earlier one.
    pub watermark: Timestamp,
    /// The shard's highest timestamp.
    pub now: Timestamp,
    /// Whether no other run has older versions of these keys.
    pub is_bottom: bool,
    pub compress: bool,
    /// Multiplies the size below which a run is stored in the manifest.
    pub inline_factor: usize,
    /// The bytes of newest versions at which the first run ends, and at which each further run ends.
    pub first_run_bytes: u64,
    pub run_bytes: u64,
    /// No run ends before a key up to this one.
    pub undivided_upto: Vec<u8>,
}

/// Runs that are being written. Their files count as unused if the builder is dropped.
pub struct RunBuilder {
    directory: Arc<RunDirectory>,
    options: BuildOptions,
    open: Option<OpenRun>,
    finished: Vec<RunRef>,
    /// The key and the timestamp of the previous input row.
    key: Vec<u8>,
    stamp: Timestamp,
    bytes_since_write_back: u64,
    discarded: Bucket,
}

/// The output of a [`RunBuilder`].
pub struct BuiltRuns {
    /// In key order, without overlap. Each summary describes its run as if no run lay below it.
    pub runs: Vec<RunRef>,
    /// The replaced versions that were left out.
    pub discarded: Bucket,
}

struct OpenRun {
    reservation: Reservation,
    writer: RunWriter,
    live: Bucket,
    replaced: Timeline,
    expiring: Timeline,
}

impl RunBuilder {
    pub fn new(directory: Arc<RunDirectory>, options: BuildOptions) -> RunBuilder {
        RunBuilder {
            directory,
            options,
            open: None,
            finished: Vec::new(),
            key: Vec::new(),
            stamp: Timestamp::ZERO,
            bytes_since_write_back: 0,
            discarded: Bucket::default(),
        }
    }

    /// A builder for all rows of a replica in this state, which writes one run for each partition.
    pub fn for_new_replica(directory: Arc<RunDirectory>, state: &ShardState) -> RunBuilder {
        let run_bytes = directory.layout.policy.partition_bytes;
        let options = BuildOptions {
            watermark: state.watermark,
            now: state.highest_stamp,
            is_bottom: true,
            compress: true,
            inline_factor: 1,
            first_run_bytes: run_bytes,
            run_bytes,
            undivided_upto: Vec::new(),
        };
        RunBuilder::new(directory, options)
    }

    /// Adds a version. Keys must ascend, and the timestamps of one key must descend.
    pub fn add(&mut self, row: Row<'_>) -> Result<(), RunError> {
        let BuildOptions { watermark, now, is_bottom, compress, .. } = self.options;
        let replaced_at = (row.key == self.key).then_some(self.stamp);
        self.stamp = row.stamp;
        match replaced_at {
            Some(stamp) if stamp <= row.stamp => {
                return Err(RunError::InvalidInput("the versions of a key are out of order"));
            }
            Some(stamp) if stamp <= watermark => {
                self.discarded.add(Bucket::of_row(stamp, row.bytes()));
                return Ok(());
            }
            Some(_) => {}
            None => row.key.clone_into(&mut self.key),
        }
        let ends_at = match row.value {
            None => Some(row.stamp),
            Some(_) => row.expires_at.map(|end| end.max(row.stamp)),
        };
        if is_bottom && ends_at.is_some_and(|end| end <= watermark) {
            return Ok(());
        }
        if replaced_at.is_none() && self.is_run_full() {
            self.end_run()?;
        }
        let open = self.open.get_or_insert_with(|| {
            let options = WriterOptions {
                compress,
                outlines: true,
                inline_bytes: self.directory.layout.writer.inline_bytes * self.options.inline_factor,
                ..self.directory.layout.writer
            };
            let (reservation, writer) = self.directory.create(now, options);
            let live = Bucket::default();
            OpenRun { reservation, writer, live, replaced: Timeline::new(now), expiring: Timeline::new(now) }
        });
        open.writer.add(row)?;
        match (replaced_at, ends_at) {
            (Some(stamp), _) => open.replaced.add(Bucket::of_row(stamp, row.bytes())),
            (None, Some(end)) => open.expiring.add(Bucket::of_row(end, row.bytes())),
            (None, None) => {}
        }
        if replaced_at.is_none() && row.value.is_some() {
            open.live.add(Bucket::of_row(row.stamp, row.bytes()));
        }
        self.bytes_since_write_back += row.bytes() as u64;
        if self.bytes_since_write_back >= self.directory.write_back_bytes() {
            self.bytes_since_write_back = 0;
            open.writer.write_back()?;
        }
        Ok(())
    }

    /// Completes the runs. Their files are synced, but their directory is not.
    pub fn finish(mut self) -> Result<BuiltRuns, RunError> {
        self.end_run()?;
        Ok(BuiltRuns { runs: self.finished, discarded: self.discarded })
    }

    /// Like [`RunBuilder::finish`], but returns a manifest with one partition for each run.
    pub fn into_manifest(self) -> Result<Manifest, RunError> {
        let partition =
            |run: RunRef| Ok(Partition::new(stored_key(&run.description().first_key)?, vec![run]));
        let partitions = self.finish()?.runs.into_iter().map(partition);
        Ok(Manifest::new(partitions.collect::<Result<Vec<_>, RunError>>()?))
    }

    /// Whether the current key starts a new run.
    fn is_run_full(&self) -> bool {
        let BuildOptions { first_run_bytes, run_bytes, undivided_upto, .. } = &self.options;
        let limit_bytes = if self.finished.is_empty() { first_run_bytes } else { run_bytes };
        self.open.as_ref().is_some_and(|open| open.writer.newest_bytes() >= *limit_bytes)
            && self.key > *undivided_upto
    }

    fn end_run(&mut self) -> Result<(), RunError> {
        let Some(OpenRun { reservation, writer, live, replaced, expiring }) = self.open.take() else {
            return Ok(());
        };
        let (source, description) = writer.finish()?;
        let summary = Summary {
            live_rows: live.rows as i64,
            live_bytes: live.bytes as i64,
            newest_bytes: description.newest.bytes,
            older_bytes: description.older.bytes,
            replaced: replaced.into_buckets(),
            expiring: expiring.into_buckets(),
            is_exact: true,
        };
        let run = self.directory.open(reservation.number, source, description)?;
        let run = BoundedRun::new(run, KeyRange::new(Key::FIRST, None));
        self.finished.push(RunRef { number: reservation.number, run, summary });
        Ok(())
    }
}
