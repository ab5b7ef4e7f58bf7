//! Writes the lines of an export into a cluster as they arrive.
//!
//! The import plans when it has read the definitions. It then creates classes and functions, writes the keys, and after the
//! last line creates schemas and views. It is not atomic, but every step is idempotent. To check a whole file before
//! the first write, pass it to a dry run first.
//!
//! | the cluster's span | a key of the export |
//! |---|---|
//! | plain or indexed | is written; if it exists with other content, only with `overwrite` |
//! | graph | is treated like a plain key if the export has the same graph, and refused otherwise |
//! | available writes | is skipped if the cluster holds it unchanged, and refused otherwise |
//! | view target, memory | is refused |

use nodenomad_client::{Client, Error};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::data::row::RowKind;
use nodenomad_model::jobs::bulk::{Kind, Span};
use nodenomad_net::rng::Rng;

use super::collection_writer::CollectionWriter;
use super::framing::{Decoder, FormatError};
use super::import_plan::ImportPlan;
use super::key_reader::KeyReader;
use super::record::{Content, KeyRecord, Record, exported_range};
use super::row_buffer::{BufferedRow, RowBuffer};

pub struct ImportOptions {
    /// Only check the lines and the plan.
    pub dry_run: bool,
    /// Replace the keys that exist with other content, instead of refusing them.
    pub overwrite: bool,
    /// Leave out the definitions that conflict with those of the cluster or with its keys, instead of refusing them.
    pub skips_definitions: bool,
    pub rng: Rng,
}

/// Why an import stopped. [`Import::has_changes`] says whether it has changed anything.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error(transparent)]
    Format(#[from] FormatError),
    #[error(transparent)]
    Cluster(#[from] Error),
}

/// What an import has done so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImportReport {
    /// The keys that are known to have been written.
    pub keys: u64,
    /// The keys that had expired, and were skipped.
    pub expired: u64,
    pub warnings: Vec<String>,
}

/// An import in progress. Drop it after an error.
pub struct Import {
    client: Client,
    options: ImportOptions,
    decoder: Decoder,
    range: KeyRange,
    /// The definitions, until they are planned.
    definitions: Vec<Record>,
    plan: Option<ImportPlan>,
    rows: RowBuffer,
    collection: Option<CollectionWriter>,
    /// The cluster's own keys in the latest span that was compared, and the next of them.
    stored: Option<(KeyRange, KeyReader, Option<KeyRecord>)>,
    expired: u64,
    warnings: Vec<String>,
}

impl Import {
    pub fn new(client: &Client, options: ImportOptions) -> Import {
        Import {
            client: client.clone(),
            rows: RowBuffer::new(client, options.rng.fork()),
            options,
            decoder: Decoder::default(),
            range: KeyRange::user(),
            definitions: Vec::new(),
            plan: None,
            collection: None,
            stored: None,
            expired: 0,
            warnings: Vec::new(),
        }
    }

    /// Imports the next line, which has no line end.
    pub async fn push(&mut self, line: &[u8]) -> Result<(), ImportError> {
        let accepted = match self.decoder.decode(line) {
            Ok(Some(record)) => self.accept(record).await,
            Ok(None) => Ok(()),
            Err(error) => return Err(self.stop(error).await),
        };
        accepted.map_err(|error| ImportError::Cluster(self.rows.effects.error(error)))
    }

    /// Completes the import at the end of the input.
    pub async fn finish(&mut self) -> Result<(), ImportError> {
        if let Err(error) = self.decoder.finish() {
            return Err(self.stop(error).await);
        }
        let completed = self.complete().await;
        completed.map_err(|error| ImportError::Cluster(self.rows.effects.error(error)))
    }

    /// Whether the import has changed anything, or may have.
    pub fn has_changes(&self) -> bool {
        !self.rows.effects.is_empty()
    }

    pub fn report(&self) -> ImportReport {
        ImportReport {
            keys: self.rows.effects.committed(),
            expired: self.expired,
            warnings: self.warnings.clone(),
        }
    }

    async fn stop(&mut self, error: FormatError) -> ImportError {
        // The keys before a truncation are intact, and the result should not depend on where a transaction ended.
        if matches!(error, FormatError::Truncated { .. }) {
            let _ = self.rows.flush().await; // The effects record a failure.
        }
        ImportError::Format(error)
    }

    async fn accept(&mut self, record: Record) -> Result<(), Error> {
        match record {
            Record::Header { prefix, .. } => self.range = exported_range(&prefix)?,
            Record::Key(record) => {
                self.start().await?;
                if self.needs_write(&record).await? && !self.options.dry_run {
                    self.write(record).await?;
                }
            }
            Record::End { .. } => self.start().await?,
            definition => self.definitions.push(definition),
        }
        Ok(())
    }

    /// Plans the import and makes the changes that precede the keys, unless that is done.
    async fn start(&mut self) -> Result<(), Error> {
        if self.plan.is_some() {
            return Ok(());
        }
        let definitions = std::mem::take(&mut self.definitions);
        // Boxed, so that the future of every line does not carry these steps.
        let plan = Box::pin(ImportPlan::new(&self.client, self.range.clone(), definitions)).await?;
        if !plan.skipped.is_empty() && !self.options.skips_definitions {
            let skipped = plan.skipped.join("; ");
            return Err(self
                .client
                .refusal(format!("{skipped}; --skip-definitions imports everything else")));
        }
        self.warnings.clone_from(&plan.skipped);
        // The client learns the cluster's time, by which keys expire.
        self.client.fresh_snapshot_of(std::slice::from_ref(&self.range)).await?;
        if !self.options.dry_run {
            Box::pin(plan.apply_before_keys(&self.client, &self.rows.effects)).await?;
        }
        self.plan = Some(plan);
        Ok(())
    }

    /// Returns false for a key that is skipped, and fails for one that is refused.
    async fn needs_write(&mut self, record: &KeyRecord) -> Result<bool, Error> {
        self.client
            .check_expiries(record.field_expiries().chain(record.expires_at_ms), self.client.seen().ms())?;
        if record.expires_at_ms.is_some_and(|end_ms| end_ms <= self.client.seen().ms()) {
            self.collection = None;
            self.expired += u64::from(!record.has_more());
            return Ok(false);
        }
        let plan = self.plan.as_ref().expect("keys are imported after planning");
        let span =
            plan.spans.span_of(&record.key).expect("the decoder accepts only keys in the planned range");
        let is_shared = || plan.shared_schemas.iter().any(|range| range.contains(&record.key));
        let is_writable = span.kind == Kind::Plain || span.kind == Kind::Graph && is_shared();
        if is_writable && self.options.overwrite {
            return Ok(true);
        }
        let span = span.clone();
        if is_writable {
            if self.stored(&span, record).await?.is_none_or(|stored| stored == *record) {
                return Ok(true);
            }
            let key = record.key.name().escape_ascii();
            return Err(self
                .client
                .refusal(format!("{key} exists with other content; --overwrite replaces such keys")));
        }
        // An earlier import can have written the record, and then set its class.
        if span.kind == Kind::Available && self.stored(&span, record).await?.as_ref() == Some(record) {
            return Ok(false);
        }
        Err(self.client.bulk_refusal(&span.refusal()))
    }

    /// Returns the cluster's counterpart of a record, by a merge join with a snapshot of its span.
    async fn stored(&mut self, span: &Span, record: &KeyRecord) -> Result<Option<KeyRecord>, Error> {
        let (mut reader, mut next) = match self.stored.take() {
            Some((range, reader, next)) if range == span.range => (reader, next),
            _ => {
                let now = self.client.fresh_snapshot_of(std::slice::from_ref(&span.range)).await?;
                let mut reader = KeyReader::new(&self.client, now.at(), span.range.clone());
                let first = reader.next_record().await?;
                (reader, first)
            }
        };
        while next.as_ref().is_some_and(|next| next.key < record.key) {
            next = reader.next_record().await?;
        }
        let found = next.take_if(|next| next.key == record.key);
        if found.is_some() {
            next = reader.next_record().await?;
        }
        self.stored = Some((span.range.clone(), reader, next));
        Ok(found)
    }

    async fn write(&mut self, record: KeyRecord) -> Result<(), Error> {
        let KeyRecord { key, expires_at_ms, content } = record;
        match content {
            Content::Value(value) => {
                self.rows
                    .push(BufferedRow { key, value: Some(value), kind: RowKind::Value, expires_at_ms })
                    .await
            }
            Content::Elements { kind, elements, more } => {
                let mut collection = match self.collection.take() {
                    Some(collection) => collection,
                    None => CollectionWriter::new(&self.client, key, kind, self.options.rng.number()),
                };
                collection.add(&elements, &mut self.rows).await?;
                if more {
                    self.collection = Some(collection);
                    return Ok(());
                }
                self.expired += u64::from(!collection.finish(expires_at_ms, &mut self.rows).await?);
                Ok(())
            }
        }
    }

    async fn complete(&mut self) -> Result<(), Error> {
        self.rows.flush().await?;
        if let Some(plan) = &self.plan
            && !self.options.dry_run
        {
            let warnings = Box::pin(plan.apply_after_keys(&self.client, &self.rows.effects)).await?;
            self.warnings.extend(warnings);
        }
        Ok(())
    }
}
