//! Streams one MVCC snapshot of the cluster as an RDB file.
//!
//! The memory tier has no snapshots, so its keys are read as they are when the export reaches them. The caller holds
//! the history. If a shard garbage-collects the snapshot anyway, the export fails.

use futures_util::TryStreamExt;
use nodenomad_client::types::LoadedKey;
use nodenomad_client::{RangeQuery, ReadOptions};
use nodenomad_model::jobs::bulk::Kind;

use super::error::ImportError;
use super::target::Import;
use crate::values::dump::file::{FileWriter, Output};
use crate::values::dump::packed::BackLength;
use crate::values::dump::paged::{EncodeError, PagedEncoder};
use crate::values::dump::rdb;

#[derive(Clone, Copy, Default)]
pub struct ExportOptions {
    /// Makes expiring hash fields permanent, because Redis 7.2 cannot load them.
    pub drops_field_expiry: bool,
    /// The form that the target server reads. Without it, a key that depends on the form is refused.
    pub back_length: Option<BackLength>,
}

pub struct Exported {
    pub keys: u64,
    pub libraries: usize,
    /// The file has expiring hash fields.
    pub needs_redis_7_4: bool,
    /// A warning for each graph and view.
    pub skipped: Vec<String>,
}

impl Import {
    /// Writes the state at the start of this run. `progress` receives the number of bytes written so far.
    pub async fn export(
        &self,
        options: ExportOptions,
        output: &mut dyn Output,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Exported, ImportError> {
        // The expiry times of an unfinished import are not the real ones.
        let checkpoint = self.checkpoint().await?;
        if checkpoint.exists() {
            return Err(ImportError::Unfinished(checkpoint.source));
        }
        let at = self.started_at;
        let libraries = self.stored_libraries(Some(at)).await?;
        let mut file = FileWriter::new(output, progress).map_err(ImportError::Output)?;
        for code in &libraries {
            file.buffer.raw(&[rdb::LIBRARY]);
            file.buffer.string(code);
        }
        let mut keys = 0;
        let mut skipped = Vec::new();
        for (database, span) in self.spans().await? {
            if matches!(span.kind, Kind::Graph | Kind::View) {
                skipped.push(span.skipped());
                continue;
            }
            let client = self.client.peeking().database(database);
            let read =
                ReadOptions { at: (span.kind != Kind::Memory).then_some(at), ..ReadOptions::default() };
            let mut rows =
                client.range_with_heads(RangeQuery { options: read, ..RangeQuery::new(span.range) });
            while let Some(row) = rows.try_next().await? {
                file.select(database.number());
                let name = row.key.to_name();
                let key = LoadedKey::from_row(&client, row, at);
                let ExportOptions { drops_field_expiry, back_length } = options;
                let encoder = PagedEncoder { key, file: &mut file, drops_field_expiry, back_length };
                encoder.write(&name).await.map_err(|error| match error {
                    EncodeError::Cluster(error) => ImportError::Cluster(error),
                    EncodeError::Output(error) => ImportError::Output(error),
                    EncodeError::Ambiguous(source) => ImportError::NeedsTarget { key: name.clone(), source },
                })?;
                keys += 1;
            }
        }
        skipped.dedup();
        let version = file.finish().map_err(ImportError::Output)?;
        Ok(Exported {
            keys,
            libraries: libraries.len(),
            needs_redis_7_4: version == rdb::VERSION_7_4,
            skipped,
        })
    }
}
