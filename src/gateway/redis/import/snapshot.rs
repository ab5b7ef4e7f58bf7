//! Turns RDB data into batches of pieces. This blocks, so it runs on a thread of its own.

use std::io::Read;

use super::error::ImportError;
use super::piece::{Batch, Found, Scope, Splitter, Unfit};
use crate::values::dump::file::{self, Record, Skip};

/// Passes all batches to `sink`. Returns the database that is selected in the replication stream after the snapshot.
pub fn read(
    name: &str,
    data: Box<dyn Read>,
    scope: Scope,
    sink: &mut dyn FnMut(Vec<Found>) -> Result<(), ImportError>,
) -> Result<u64, ImportError> {
    let mut batch = Batch::default();
    let mut value: Option<Splitter> = None;
    let mut stream_database = 0;
    let mut passed_on = Ok(());
    let result = file::read(data, &mut |record| {
        match record {
            Record::Key { database, name } => value = Some(Splitter::new(scope, database, name)),
            Record::Element(element) => {
                if let Some(value) = &mut value {
                    value.push(element, &mut batch);
                }
            }
            Record::End { expires_at_ms } => {
                value.take().into_iter().for_each(|value| value.finish(expires_at_ms, &mut batch));
            }
            Record::Skipped(skip) => value.take().into_iter().for_each(|mut value| {
                value.refuse(if skip == Skip::Module { Unfit::Module } else { Unfit::TooLarge });
                value.finish(None, &mut batch);
            }),
            Record::Library(code) => batch.push(Found::Library(code)),
            Record::LogBase => batch.push(Found::LogBase),
            Record::StreamDatabase(number) => stream_database = number,
        }
        if batch.is_full() {
            passed_on = sink(batch.take());
        }
        passed_on.is_ok()
    });
    passed_on?;
    result.map_err(|why| ImportError::Snapshot { name: name.to_owned(), why })?;
    sink(batch.take()).map(|()| stream_database)
}
