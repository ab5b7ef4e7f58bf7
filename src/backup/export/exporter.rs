//! Produces the lines of an export from one snapshot, under a history hold.
//!
//! If a read fails, the export has no last line, so an import refuses it.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use nodenomad_client::{Client, Error};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Database, KeyRange};
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::class::Conflict;
use nodenomad_net::exec::Exec;
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::{HistoryHold, backup_request};
use nodenomad_node::serve::data::function_rows::catalog_key;

use super::definitions::merge_function;
use super::framing::{LINE_MAX_BYTES, Totals};
use super::key_reader::KeyReader;
use super::record::{Record, exported_range};
use crate::catalog::{Catalog, Definition};
use crate::history_hold::{HistoryHoldGuard, send_backup_request};

pub struct ExportOptions {
    /// A prefix of keys in database 0. If it is empty, the export has all databases and the Redis functions.
    pub prefix: Bytes,
    /// `None` takes a fresh snapshot.
    pub at: Option<Timestamp>,
    pub exec: Exec,
    pub rng: Rng,
}

/// An export in progress.
pub struct Export {
    /// The definitions that the export omits.
    pub warnings: Vec<String>,
    client: Client,
    /// The header and the definitions that have not been returned yet.
    leading: VecDeque<Record>,
    keys: KeyReader,
    view_rows: Vec<KeyRange>,
    /// `None` after the last line.
    totals: Option<Totals>,
    hold: Option<(String, HistoryHoldGuard)>,
}

impl Export {
    /// Takes the snapshot, and reads the definitions.
    pub async fn start(client: &Client, options: ExportOptions) -> Result<Export, Error> {
        let ExportOptions { prefix, at, exec, rng } = options;
        let range = exported_range(&prefix)?;
        client.require_permissions(&[Verb::Read], &range).await?;
        // A hold needs the permission to read all keys. Without one, the export may still finish in time.
        let name = format!("export-{:016x}", rng.number());
        let guard = HistoryHoldGuard::acquire(client, exec, name.clone()).await.ok();
        let at = match at {
            Some(at) => at,
            // Of all shards even with a prefix, because the definitions are in the meta shard.
            None => client.fresh_snapshot().await?.at(),
        };
        let mut export = Export {
            warnings: Vec::new(),
            client: client.clone(),
            leading: VecDeque::from([Record::Header { at, prefix: prefix.clone() }]),
            keys: KeyReader::new(client, at, range.clone()),
            view_rows: Vec::new(),
            totals: Some(Totals::default()),
            hold: guard.map(|guard| (name, guard)),
        };
        let catalog = Catalog::read(client, Some(at)).await?;
        export.add_definitions(&catalog, &range).await?;
        if prefix.is_empty() {
            let found = client.snapshot(at).get_many(&[catalog_key()]).await?;
            let libraries = found.into_values().flatten().map(|row| row.value.value);
            export.leading.extend(libraries.filter(|it| !it.is_empty()).map(Record::RedisFunctions));
        }
        Ok(export)
    }

    async fn add_definitions(&mut self, catalog: &Catalog, range: &KeyRange) -> Result<(), Error> {
        let is_inside = |keys: KeyRange| keys.intersection(range) == keys;
        let mut merge_functions = BTreeSet::new();
        for definition in catalog.overlapping(range) {
            let mut is_exported = is_inside(definition.range());
            if let Definition::View(view) = definition {
                self.view_rows.push(definition.range());
                is_exported &= Database::default().with_prefix(view.source.as_bytes()).is_ok_and(is_inside);
            }
            if !is_exported {
                self.warnings
                    .push(format!("{definition} is not exported, because it also involves other keys"));
                continue;
            }
            if let Definition::Class(owner) = definition
                && let Conflict::Merge(name) = &owner.class.conflict
            {
                merge_functions.insert(name.clone());
            }
            self.leading.push_back(Record::Definition(definition.clone()));
        }
        for name in merge_functions {
            let source = merge_function(&self.client, &name).await?;
            self.leading.extend(source.map(|source| Record::MergeFunction { name, source }));
        }
        Ok(())
    }

    /// Returns the next line without a line end, or `None` after the last. Stop after an error.
    pub async fn next_line(&mut self) -> Result<Option<String>, Error> {
        let Some(totals) = &mut self.totals else { return Ok(None) };
        if let Some(record) = self.leading.pop_front() {
            return Ok(Some(totals.encode(&record)));
        }
        while let Some(record) = self.keys.next_record().await? {
            if self.view_rows.iter().any(|rows| rows.contains(&record.key)) {
                continue;
            }
            let name = record.key.to_name();
            let line = totals.encode(&Record::Key(record));
            if line.len() > LINE_MAX_BYTES {
                let name = name.escape_ascii();
                return Err(self
                    .client
                    .refusal(format!("an element of `{name}` is too large for an export")));
            }
            return Ok(Some(line));
        }
        Ok(self.totals.take().map(|totals| totals.end().to_json()))
    }

    /// Releases the history hold before the process exits. A cluster allows only a few holds, and backups need them.
    pub async fn close(self) {
        let Some((name, _guard)) = self.hold else { return };
        let release = backup_request::Body::Hold(HistoryHold { name, for_ms: 0, since: 0 });
        let _ = send_backup_request(&self.client, release).await; // If this fails, the hold expires.
    }
}
