//! `nomad redis`: moves data from Redis into the cluster and back. [`nodenomad_redis::import`] does the work.

mod source;
mod report;
mod failures;
mod copy;
mod follow;
mod export;

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};
use nodenomad_model::data::key::Database;
use nodenomad_net::exec::Exec;
use nodenomad_net::rng::Rng;
use nodenomad_redis::import::{FollowOptions, Import, ImportOptions, Source};

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::effect::ReadOnly;
use crate::input::path_arg::path_parser;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::progress::{Progress, Unit};
use crate::output::ui::Ui;
use failures::to_failure;

const FOLLOW_QUESTION: &str = "Delete any unfinished copy of another source, and with --all-databases the function \
                               libraries that this source does not have? This cannot be undone.";

/// Move data from and to Redis
#[derive(Debug, Subcommand)]
pub enum Redis {
    /// Copy keys from Redis or from RDB files, once or continuously
    ///
    /// The source is only read and can keep serving. A single copy may miss concurrent changes; with
    /// --follow, the cluster keeps up with the source until you switch. Without --overwrite, the command refuses to
    /// replace different values. Exits with 1 if a key was left out.
    Import(ImportArgs),
    /// Write a snapshot of all databases and functions as an RDB file
    ///
    /// The cluster keeps serving. The file appears only when it is complete. Redis 7.2 loads it, unless hash fields
    /// expire, which needs Redis 7.4.
    #[command(add = ReadOnly)]
    Export(export::ExportArgs),
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("mode").args(["follow", "finish", "verify", "dry_run"])))]
pub struct ImportArgs {
    /// HOST:PORT or a redis:// or rediss:// URL of a server or of any node of a Redis Cluster, or RDB files
    #[arg(value_name = "SOURCE", required = true)]
    from: Vec<String>,
    /// Redis database to copy, into the database with the same number; by default that of the URL, or 0 if it is the only one
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(..16))]
    database: Option<u8>,
    /// Copy all databases, and the function libraries
    #[arg(long, conflicts_with = "database")]
    all_databases: bool,
    /// Authenticate to Redis as this user; the password is prompted for, or read from standard input
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Verify a rediss:// server with the CA certificates in this PEM file, instead of the system's
    #[arg(long, value_name = "FILE", value_parser = path_parser())]
    source_ca: Option<PathBuf>,
    /// Replace the keys and function libraries that differ from those of the source
    #[arg(long, conflicts_with = "verify")]
    overwrite: bool,
    /// Delete the keys of the selected databases that the source does not have; nomad job undo brings them back
    #[arg(long, conflicts_with = "verify")]
    delete_missing: bool,
    /// With --delete-missing, delete without a job, and keep no history for nomad job undo
    #[arg(long, requires = "delete_missing")]
    no_undo: bool,
    /// Accept the base file of an append-only log, which lacks the writes since the log's last rewrite
    #[arg(long)]
    base_only: bool,
    /// Load empty databases, and keep applying the source's changes; press s or send SIGUSR1 to switch
    #[arg(long)]
    follow: bool,
    /// Take over from an import with --follow, and switch once the source's clients have stopped writing
    #[arg(long)]
    finish: bool,
    /// With --finish, switch without contacting the source; its latest writes may be lost
    #[arg(long, requires = "finish")]
    force: bool,
    /// Compare the cluster with the source without writing; exits with 1 if they differ
    #[arg(long, add = ReadOnly)]
    verify: bool,
    /// Make all checks without writing; exits with 1 if anything would not fit
    #[arg(long)]
    dry_run: bool,
}

impl Redis {
    pub async fn run(self, global: &Global) -> CommandResult {
        let args = match self {
            Redis::Import(args) => args,
            Redis::Export(args) => return args.run(global).await,
        };
        let ui = global.ui();
        let (source, url_database) =
            source::open(&args.from, args.user.clone(), args.source_ca.as_deref()).await?;
        let database = args.database(url_database)?;
        let server = match (&source, args.follow || args.finish) {
            (_, false) => None,
            (Source::Server(server), true) => Some(server),
            (Source::Files(..), true) => {
                return Err(
                    Failure::usage("a file cannot be followed").hint("pass the address of a Redis server")
                );
            }
        };
        let client = session::connect(global).await?;
        let import = Import::new(&client, database, Exec::Threads, Rng::system()).await;
        let import = import.or_fail(|| "cannot start the import".to_owned())?.with_options(ImportOptions {
            overwrites: args.overwrite,
            deletes_missing: args.delete_missing,
            skips_undo: args.no_undo,
            accepts_unselected: args.all_databases || args.database.or(url_database).is_some(),
            accepts_log_base: args.base_only,
        });
        if args.verify || args.dry_run {
            return args.read_only(&ui, &import, &source).await;
        }
        let Some(server) = server else { return copy::run(&ui, &client, &import, &source).await };
        if args.delete_missing && !ui.confirm(FOLLOW_QUESTION)? {
            return Ok(Exit::No);
        }
        let options = FollowOptions { must_resume: args.finish, is_forced: args.force };
        follow::run(&ui, &import, server, options).await
    }
}

impl ImportArgs {
    /// `None` stands for all databases.
    fn database(&self, in_url: Option<u8>) -> Result<Option<Database>, Failure> {
        if in_url.is_some() && (self.all_databases || self.database.is_some_and(|it| Some(it) != in_url)) {
            return Err(Failure::usage("the URL and the options select different databases")
                .hint("remove the database from the URL"));
        }
        Ok(Database::new(self.database.or(in_url).unwrap_or(0)).filter(|_| !self.all_databases))
    }

    /// Runs a comparison or a dry run.
    async fn read_only(&self, ui: &Ui, import: &Import, source: &Source) -> CommandResult {
        let failed = |error| to_failure(&error, source, import);
        let mut progress = Progress::start(ui, "reading", Unit::Keys, None);
        let mut show_progress = |keys| progress.set_position(keys);
        if self.verify {
            let verification = import.verify(source, &mut show_progress).await.map_err(failed)?;
            return report::verification(ui, &verification, progress.finish());
        }
        let inspection = import.inspect(source, &mut show_progress).await.map_err(failed)?;
        report::inspection(ui, &inspection, progress.finish())
    }
}
