//! Backups, restores from a backup, and restores from the cluster's history.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use nodenomad_backup::catalog_rows::CatalogRows;
use nodenomad_backup::create::BackupJob;
use nodenomad_backup::history_restore::{HistoryRestore, HistoryRestoreProgress};
use nodenomad_backup::location::Location;
use nodenomad_backup::log::overlay::{LogOverlay, SORT_BUFFER_BYTES};
use nodenomad_backup::manifest::Manifest;
use nodenomad_backup::repository::Repository;
use nodenomad_backup::restore::{KeyMapping, RestoreJob};
use nodenomad_backup::rows::PartRows;
use nodenomad_machine::disk::sim::SimDisk;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::data::row::RowKind;
use nodenomad_net::identity::Secrets;
use nodenomad_net::rng::Rng;
use nodenomad_simulation::machine::EXEC;

use super::{LETTERS, Run, text};

fn location() -> Location {
    Location::on_disk(Arc::new(SimDisk::new()), EXEC)
}

pub async fn repository(rng: &Rng) -> Repository {
    Repository::create(location(), None, Secrets::Simulated(rng.fork())).await.unwrap()
}

impl Run {
    /// Makes a full or incremental backup, and compares its files with the model.
    pub async fn backup(&mut self) {
        let (client, repository, full) = (self.client.clone(), self.repository.clone(), self.one_in(4));
        let take = BackupJob { client, repository, exec: EXEC, full, manual: false, bytes_per_s: None };
        let record = take.run(|_| ()).await.unwrap_or_else(|error| panic!("model: backup: {error:?}"));
        let mut found = Vec::new();
        for part in &record.parts {
            for row in PartRows::open(&self.repository, &record.cluster, part).await.unwrap() {
                let row = row.unwrap_or_else(|damage| panic!("model: a backup is damaged: {damage}"));
                if row.kind != RowKind::Page {
                    let value = row.value.filter(|_| row.kind == RowKind::Value).map(|value| text(&value));
                    found.push((text(row.key.name()), value, row.expires_at_ms));
                }
            }
        }
        let entries = self.reference.entries(&KeyRange::user(), self.present()).into_iter();
        let entries = entries.filter(|(name, _)| self.classes.is_backed_up(name));
        let expected = entries.map(|(name, entry)| (name, entry.as_string().cloned(), entry.expires_at_ms));
        assert_eq!(found, Vec::from_iter(expected), "model: the backup at {}", record.at);
        // The model's restores change only keys. The combination test covers the definitions.
        let record = Manifest { catalog: Some(CatalogRows::default()), ..record };
        self.backups.push((record, self.classes.clone()));
    }

    /// Restores an earlier backup over the present keys: all of it, or one prefix under another.
    pub async fn restore(&mut self) {
        if self.backups.is_empty() {
            return;
        }
        let (began_ms, (record, classes)) = (self.now_ms(), self.pick(&self.backups));
        let prefix = || Bytes::from(vec![self.pick(LETTERS)]);
        let names = if self.one_in(2) {
            KeyMapping::All
        } else {
            KeyMapping::Prefix { from: prefix(), to: prefix() }
        };
        let mut writes = Vec::new();
        for (mut name, entry) in self.reference.entries(&names.range().unwrap(), record.at) {
            if !classes.is_backed_up(&name) {
                continue;
            }
            if let KeyMapping::Prefix { to, .. } = &names {
                name.replace_range(..1, &text(to));
            }
            if entry.is_live(self.present()) {
                writes.push((name, Some(entry)));
            }
        }
        // As `nomad restore` does, so that the client knows the cluster time.
        self.client.fresh_snapshot().await.unwrap();
        let (client, repository) = (self.client.clone(), self.repository.clone());
        let fill =
            RestoreJob { client, repository, mapping: names, overwrite: true, salt: self.rng.number() };
        let scratch = Repository::scratch(location(), Secrets::Simulated(self.rng.fork()));
        let filled =
            fill.run(&record, &LogOverlay::new(scratch, EXEC, SORT_BUFFER_BYTES), |_| ()).await.unwrap();
        assert_eq!(filled.rows, writes.len() as u64, "model: the number of restored keys");
        self.confirm_restored(began_ms, writes).await;
    }

    /// Rolls a range back to a time that the cluster remembers.
    pub async fn history_restore(&mut self) {
        let Some(at) = self.retained_time() else { return };
        let (began_ms, range, present) = (self.now_ms(), self.range(), self.present());
        let existing = self.reference.entries(&range, present).into_keys();
        let mut writes: BTreeMap<_, _> = existing.map(|name| (name, None)).collect();
        let earlier = self.reference.entries(&range, at).into_iter();
        writes
            .extend(earlier.map(|(name, entry)| (name, Some(entry).filter(|entry| entry.is_live(present)))));
        let undo =
            HistoryRestore { client: self.client.clone(), range, at, dry_run: false, rng: self.rng.fork() };
        let outcome = undo.run(&mut HistoryRestoreProgress::default(), |_| ()).await;
        outcome.unwrap_or_else(|error| panic!("model: history restore to {at}: {error:?}"));
        self.confirm_restored(began_ms, writes.into_iter().collect()).await;
        // The restore also brings back the classes of that time.
        self.remove_available_classes().await;
    }
}
