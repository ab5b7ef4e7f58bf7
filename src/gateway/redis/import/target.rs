//! The cluster as the target of an import, and the keys that it holds in the selected databases.

use std::future::ready;

use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use nodenomad_client::{Client, Effects, Error, RangeQuery, Row, Txn};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Database, KeyRange, VALUE_MAX_BYTES};
use nodenomad_model::jobs::bulk::{Kind, Operation, Request, Span};
use nodenomad_model::metadata::class::{Storage, Writes};
use nodenomad_net::exec::Exec;
use nodenomad_net::rng::Rng;
use tokio::time::Instant;

use super::checkpoint::{CHECKPOINT_KEY, Checkpoint};
use super::piece::Scope;
use super::scan::Clock;
use crate::commands::keyspace::Keyspace;

/// What the user has allowed.
#[derive(Clone, Copy, Debug, Default)]
pub struct ImportOptions {
    /// Replace keys and libraries that differ from those of the source.
    pub overwrites: bool,
    /// Delete the keys and libraries that the source lacks. A follower may replace an unfinished copy of another source.
    pub deletes_missing: bool,
    /// The copy deletes all missing keys itself, and leaves none to [`Import::deletion_job`].
    pub skips_undo: bool,
    /// The user has selected the databases, so the source can have others.
    pub accepts_unselected: bool,
    pub accepts_log_base: bool,
}

/// One run of an import. The modules for its modes add the methods.
pub struct Import {
    pub(super) client: Client,
    pub(super) scope: Scope,
    pub(super) options: ImportOptions,
    pub(super) exec: Exec,
    pub(super) rng: Rng,
    pub(super) clock: Clock,
    /// Every transaction of this run has a later timestamp.
    pub(super) started_at: Timestamp,
    /// Counts the writes.
    pub effects: Effects,
}

impl Import {
    /// `database` is `None` for all databases and the function libraries.
    pub async fn new(
        client: &Client,
        database: Option<Database>,
        exec: Exec,
        rng: Rng,
    ) -> Result<Import, Error> {
        // Without the permission to read the settings, a lower limit shows when a write is refused.
        let settings = client.config().await.map(|config| config.settings).unwrap_or_default();
        let limit = settings.into_iter().find(|it| it.name == "value_max_bytes").and_then(|it| it.value);
        let value_max_bytes = limit.and_then(|limit| limit.parse().ok()).unwrap_or(VALUE_MAX_BYTES);
        let at = Instant::now();
        let started_at = client.fresh_snapshot().await?.at();
        Ok(Import {
            client: client.database(Database::default()),
            scope: Scope { database, value_max_bytes },
            options: ImportOptions::default(),
            exec,
            rng,
            clock: Clock { at, ms: started_at.ms() + client.step_after(started_at.ms()).ms },
            started_at,
            effects: Effects::default(),
        })
    }

    pub fn with_options(self, options: ImportOptions) -> Import {
        Import { options, ..self }
    }

    pub(super) fn keyspace(&self, txn: &Txn, database: Database) -> Keyspace {
        Keyspace::new(txn.clone(), database, vec![KeyRange::user().without_hidden()], self.rng.fork())
    }

    pub(super) async fn checkpoint(&self) -> Result<Checkpoint, Error> {
        Checkpoint::read(&self.client.begin()).await
    }

    /// Whether the key is written in a transaction. Its class can rule that out in database 0.
    pub(super) fn is_transactional(&self, database: Database, name: &[u8]) -> bool {
        let classes = self.client.classes();
        let class = database.key(name).ok().map(|key| classes.of(&key));
        class.is_none_or(|class| class.storage != Storage::Memory && class.writes != Writes::Available)
    }

    pub(super) async fn has_keys(&self) -> Result<bool, Error> {
        Ok(self.stored_keys().await?.try_next().await?.is_some())
    }

    /// Lists the keys, without the checkpoint and the rows of graphs and views. The value of a string is empty, and that
    /// of a collection is the first byte of its head.
    pub(super) async fn stored_keys(
        &self,
    ) -> Result<BoxStream<'static, Result<(Database, Row), Error>>, Error> {
        let mut parts = Vec::new();
        for (database, span) in self.spans().await? {
            if !matches!(span.kind, Kind::Graph | Kind::View) {
                let rows = self.client.database(database).range_with_types(RangeQuery::new(span.range));
                let is_listed =
                    move |row: &Row| ready(database != Database::default() || row.key != CHECKPOINT_KEY);
                parts.push(rows.try_filter(is_listed).map_ok(move |row| (database, row)).boxed());
            }
        }
        Ok(stream::iter(parts).flatten().boxed())
    }

    /// Divides each selected database by the kind of its keys.
    pub(super) async fn spans(&self) -> Result<Vec<(Database, Span)>, Error> {
        // Of all operations, only a restore is never refused for a part of its range.
        let everything = KeyRange::user().without_hidden();
        let plan = self.client.plan_bulk(&Request::new(Operation::Restore, everything, &[])).await?;
        let databases = (0..Database::COUNT).filter(|number| self.scope.selects((*number).into()));
        let mut spans = Vec::new();
        for database in databases.filter_map(Database::new) {
            let clip =
                |span: &Span| Span { range: span.range.intersection(&database.range()), ..span.clone() };
            spans.extend(
                plan.spans.iter().map(clip).filter(|it| !it.range.is_empty()).map(|it| (database, it)),
            );
        }
        Ok(spans)
    }
}
