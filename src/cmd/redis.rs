//! `nomad redis`: imports data from a Redis server.

use std::time::Duration;

use bytes::Bytes;
use clap::Subcommand;
use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::secret_input::SecretReader;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::format;
use crate::output::progress::{Progress, Unit};
use nodenomad_client::{BatchOperation, Batcher};
use nodenomad_model::key::Database;
use nodenomad_model::wording::counted;
use nodenomad_net::rng::Rng;
use nodenomad_redis::import::resp_client::{RemoteValue, RespClient, RespClientError, is_importable};
use nodenomad_redis::import::{ImportError, Importer};

/// Import data from a Redis server
#[derive(Debug, Subcommand)]
pub enum Redis {
    /// Copy strings and collections, with their TTLs, from Redis
    ///
    /// The Redis server is only read and can keep serving, but changes made to it during the import may be
    /// missed. Keys that already exist in this cluster are overwritten.
    Import {
        /// Address of the Redis server
        #[arg(value_name = "HOST:PORT")]
        from: String,
        /// Redis database to copy, into the database with the same number
        #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u8).range(..16))]
        database: u8,
        /// Authenticate to Redis as this user; the password is prompted for, or read from standard input
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
    },
}

/// The result of an import.
#[derive(Default, Serialize)]
struct ImportSummary {
    keys: u64,
    /// Keys that were skipped because their type comes from a Redis module.
    collections_left_out: u64,
    /// Keys that were skipped because the key or value is too large, or the key is not valid here.
    unfit_left_out: u64,
    duration_ms: u64,
}

impl Redis {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let Redis::Import { from, database, user } = self;
        let client = session::connect(global).await?;
        let failed = |error: RespClientError| {
            let exit = if matches!(error, RespClientError::Refused(_)) {
                Exit::Forbidden
            } else {
                Exit::Unreachable
            };
            Failure::new(exit, format!("cannot read from Redis at {from}")).caused_by(&error).hint(format!(
                "redis-cli -u redis://{from} ping; add --user NAME if the server requires a password"
            ))
        };
        let mut redis = RespClient::connect(&from, None).await.map_err(failed)?;
        if let Some(user) = user {
            let password = SecretReader::from_stdin().line(&format!("password for {user} at {from}")).await?;
            redis
                .authenticate(&user, password.trim_start_matches(nodenomad_model::text::BOM))
                .await
                .map_err(failed)?;
        }
        redis.select(database).await.map_err(failed)?;
        let total = redis.count().await.map_err(failed)?;
        let mut progress = Progress::start(&ui, "copying", Unit::Keys, Some(total));
        let database = Database::new(database).expect("clap checks the range");
        let mut batcher = client.database(database).batcher();
        let mut import = Importer::new(&client, database, Rng::system());
        let copied = copy(&mut redis, &mut batcher, &mut import, |done| progress.set_position(done)).await;
        let effects = import.effects;
        effects.absorb(&batcher.into_effects().await);
        let duration_ms = progress.finish().as_millis() as u64;
        let what = || "cannot write the imported data".to_owned();
        let imported = match copied {
            Ok(imported) => imported,
            Err(ImportError::Cluster(error)) => {
                return Err(effects.error(error)).or_fail(what);
            }
            Err(error) => {
                let failure = match error {
                    ImportError::Source(error) => failed(error),
                    error => Failure::new(Exit::No, what())
                        .caused_by(&error)
                        .hint("retry while no client is writing that key"),
                };
                let written = format!(
                    "{} known to have been applied",
                    counted(effects.committed(), "write is", "writes are")
                );
                return Err(if effects.is_empty() {
                    failure
                } else {
                    failure.because(written).after_changes()
                });
            }
        };
        let imported = ImportSummary { duration_ms, ..imported };
        let page = || {
            let ImportSummary { keys, collections_left_out, unfit_left_out, .. } = imported;
            let left_out = match (collections_left_out, unfit_left_out) {
                (0, 0) => String::new(),
                (lists, 0) => format!("; skipped: {} of unknown types", format::count(lists)),
                (lists, unfit) => {
                    let (lists, unfit) = (format::count(lists), format::count(unfit));
                    format!("; skipped: {lists} of unknown types, {unfit} too large or with invalid keys")
                }
            };
            format!(
                "imported {} in {}{left_out}",
                counted(keys, "key", "keys"),
                format::format_duration(duration_ms)
            )
        };
        ui.show(&imported, page, || imported.keys.to_string())?;
        Ok(Exit::Done)
    }
}

async fn copy(
    redis: &mut RespClient,
    batcher: &mut Batcher,
    import: &mut Importer,
    mut report: impl FnMut(u64),
) -> Result<ImportSummary, ImportError> {
    let (mut cursor, mut done) = (Bytes::from_static(b"0"), ImportSummary::default());
    loop {
        let (next, keys) = redis.scan(cursor).await?;
        let found = redis.read(&keys).await?;
        let mut collections = Vec::new();
        for (key, found) in keys.into_iter().zip(found) {
            match found {
                RemoteValue::String { value, ttl } if is_importable(&key, &value) => {
                    done.keys += 1;
                    let ttl = ttl.map(|ttl| ttl.max(Duration::from_millis(1)));
                    batcher.push(BatchOperation::Put { key, value, ttl }).await?;
                }
                RemoteValue::Collection if is_importable(&key, b"") => collections.push(key),
                RemoteValue::String { .. } | RemoteValue::Collection => done.unfit_left_out += 1,
                RemoteValue::Missing => {}
            }
        }
        import.copy(redis, collections).await?;
        report(done.keys + import.copied);
        if &next[..] == b"0" {
            batcher.flush().await?;
            return Ok(ImportSummary {
                keys: done.keys + import.copied,
                collections_left_out: import.skipped,
                ..done
            });
        }
        cursor = next;
    }
}
