//! `nomad redis export`: writes an RDB file under a temporary name, and renames it once it is complete and on disk.

use std::fs;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use nodenomad_backup::history_hold::HistoryHoldGuard;
use nodenomad_client::Error;
use nodenomad_client::private_file::PartialFile;
use nodenomad_model::wording::counted;
use nodenomad_net::exec::Exec;
use nodenomad_net::rng::Rng;
use nodenomad_redis::import::{BackLength, ExportOptions, Exported, Import, ImportError};
use serde::Serialize;

use super::failures::describe;
use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::path_arg::path_parser;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::format;
use crate::output::progress::{Progress, Unit};
use crate::output::ui::Ui;

#[derive(Debug, Args)]
pub struct ExportArgs {
    /// RDB file to create
    #[arg(value_name = "FILE", value_parser = path_parser())]
    file: PathBuf,
    /// Replace the file if it exists
    #[arg(long)]
    force: bool,
    /// Make expiring hash fields permanent, so that Redis 7.2 and Valkey can load the file
    #[arg(long)]
    drop_field_expiry: bool,
    /// Server that will load the file; needed only if a stream has a field that their releases store differently
    #[arg(long, value_name = "SERVER")]
    target: Option<Target>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Target {
    /// Redis 7.2 to 8.6, or Valkey up to 9.0
    #[value(name = "redis-7.2")]
    Redis72,
    /// Redis 8.8 or later
    #[value(name = "redis-8.8")]
    Redis88,
    /// Valkey 9.1 or later
    #[value(name = "valkey-9.1")]
    Valkey91,
}

#[derive(Serialize)]
struct Summary {
    keys: u64,
    libraries: usize,
    bytes: u64,
    min_redis_version: &'static str,
    duration_ms: u64,
}

impl ExportArgs {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let name = format!("export-{:08x}", Rng::system().number() as u32);
        let cannot_write = || format!("cannot write {}", self.file.display());
        self.check_destination()?;
        let mut partial = PartialFile::create(self.file.with_extension(&name)).or_fail(cannot_write)?;
        let client = session::connect(global).await?;
        // As for a backup, the hold is optional: without it, the export may still finish in time.
        let hold = HistoryHoldGuard::acquire(&client, Exec::Threads, name).await;
        let mut progress = Progress::start(&ui, "exporting", Unit::Bytes, None);
        let back_length = self.target.map(|target| match target {
            Target::Redis72 => BackLength::Padded,
            Target::Redis88 | Target::Valkey91 => BackLength::Minimal,
        });
        let options = ExportOptions { drops_field_expiry: self.drop_field_expiry, back_length };
        let exported = match Import::new(&client, None, Exec::Threads, Rng::system()).await {
            Ok(run) => {
                run.export(options, &mut partial.file, &mut |bytes| progress.set_position(bytes)).await
            }
            Err(error) => Err(error.into()),
        };
        if let Ok(hold) = hold {
            hold.release().await;
        }
        let exported = exported.map_err(|error| match error {
            ImportError::Cluster(cause @ Error::TooOld(_)) => {
                Failure::from_client("the cluster has not kept the snapshot of the export", &cause)
                    .hint("run the export again while clients write less")
            }
            ImportError::Cluster(cause) => Failure::from_client("cannot export the keys", &cause),
            ImportError::Output(cause) => Failure::from_io(cannot_write(), &cause),
            other => describe(&other, ""),
        })?;
        let bytes = partial.file.metadata().or_fail(cannot_write)?.len();
        partial.rename_to(&self.file).or_fail(cannot_write)?;
        report(&ui, &exported, bytes, progress.finish().as_millis() as u64)
    }

    fn check_destination(&self) -> Result<(), Failure> {
        let path = self.file.display();
        let existing = fs::symlink_metadata(&self.file).ok();
        if self.file == Path::new("-") || existing.as_ref().is_some_and(|it| !it.is_file()) {
            return Err(
                Failure::usage(format!("{path} is not a regular file")).hint("nomad redis export dump.rdb")
            );
        }
        if existing.is_some() && !self.force {
            return Err(Failure::usage(format!("{path} already exists")).hint("add --force to replace it"));
        }
        Ok(())
    }
}

fn report(ui: &Ui, exported: &Exported, bytes: u64, duration_ms: u64) -> CommandResult {
    let Exported { keys, libraries, needs_redis_7_4, .. } = *exported;
    let min_redis_version = if needs_redis_7_4 { "7.4" } else { "7.2" };
    let page = || {
        let contents =
            [counted(keys, "key", "keys"), counted(libraries, "library", "libraries")].join(" and ");
        format!("exported {contents} ({}) in {}", format::size(bytes), format::format_duration(duration_ms))
    };
    ui.show(&Summary { keys, libraries, bytes, min_redis_version, duration_ms }, page, || keys.to_string())?;
    exported.skipped.iter().for_each(|warning| ui.warn(warning));
    if needs_redis_7_4 {
        ui.warn("the file needs Redis 7.4, because hash fields expire; see --drop-field-expiry");
    }
    Ok(Exit::Done)
}
