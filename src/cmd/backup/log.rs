//! `nomad backup log`: configures the log of changes between backups, for point-in-time restore.

use std::time::Duration;

use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::backup::args::address_for_nodes;
use crate::cluster::global::Global;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::{format, table};
use nodenomad_admin::backups::{self, CHECK_LOCATION};
use nodenomad_client::Client;
use nodenomad_model::wire::BackupLog;
use nodenomad_view::escape;

/// How long the command waits for a new log to start, and how often it polls.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Log all changes continuously, for point-in-time restore
///
///   nomad backup log s3://BUCKET/PREFIX --keep 7d
///   nomad backup log
///   nomad backup log --off
///
/// The log is stored with the backups, so create a backup with nomad backup now
/// first. The leader of the meta group writes the log every three seconds. Any node
/// can become that leader, so all nodes need access to the location; see
/// nomad backup schedule --help.
///
/// Without a location, the command shows the range of times that
/// nomad restore LOCATION --at TIME accepts.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Log {
    /// Backup location: a folder that all nodes share, or s3://BUCKET/PREFIX
    #[arg(value_name = "LOCATION", add = crate::input::effect::Mutating)]
    place: Option<String>,

    /// How long to retain logged changes, from 1h to 35d
    #[arg(long, value_name = "TIME", value_parser = format::parse_duration, default_value = "7d", requires = "place")]
    keep: Duration,

    /// Stop logging; the existing log is kept
    #[arg(long, conflicts_with = "place", add = crate::input::effect::Mutating)]
    off: bool,
}

#[derive(Default, Serialize)]
struct LogStatus {
    place: Option<String>,
    keep_ms: Option<u64>,
    /// Any time from `since_ms` to `upto_ms` can be restored.
    since_ms: Option<u64>,
    upto_ms: Option<u64>,
    failed: Option<String>,
}

impl Log {
    pub async fn run(self, global: &Global) -> CommandResult {
        let location = self.place.as_deref().map(address_for_nodes).transpose()?;
        let client = session::connect(global).await?;
        let log = match location {
            Some(location) => enable(&client, location, self.keep).await?,
            None if self.off => backups::set_log(&client, BackupLog::default()).await?.result.log,
            None => current(&client).await?,
        };
        let status = log.map(LogStatus::new).unwrap_or_default();
        global.ui().show(&status, || status.page(), || status.place.clone().unwrap_or_default())?;
        Ok(if status.failed.is_some() { Exit::No } else { Exit::Done })
    }
}

async fn current(client: &Client) -> Result<Option<BackupLog>, Failure> {
    Ok(backups::status(client).await?.log)
}

/// Enables the log. If the cluster cannot use a new location, the previous configuration is restored, so that
/// a typing mistake does not stop a running log.
async fn enable(client: &Client, location: String, keep: Duration) -> Result<Option<BackupLog>, Failure> {
    let before = current(client).await?.unwrap_or_default();
    let requested = BackupLog { place: location, keep_ms: keep.as_millis() as u64, ..BackupLog::default() };
    let (mut log, started) = (backups::set_log(client, requested).await?.result.log, Instant::now());
    while log.as_ref().is_some_and(|log| log.since == 0 && log.failed.is_empty())
        && started.elapsed() < START_TIMEOUT
    {
        sleep(POLL_INTERVAL).await;
        log = current(client).await?;
    }
    let is_unusable =
        |log: &mut BackupLog| log.since == 0 && !log.failed.is_empty() && log.place != before.place;
    let Some(BackupLog { place: location, failed, .. }) = log.take_if(is_unusable) else { return Ok(log) };
    // The caller would become the owner, and so resume a log that has stopped for lack of a permission.
    if before.failed.is_empty() {
        backups::set_log(client, before).await?;
    }
    Err(Failure::new(Exit::No, format!("cannot write the backup log to {location}"))
        .because(escaped(&failed))
        .hint(CHECK_LOCATION))
}

fn escaped(text: &str) -> String {
    escape::cell(text.as_bytes())
}

impl LogStatus {
    fn new(log: BackupLog) -> LogStatus {
        let (since_ms, upto_ms) = log.window_ms().unzip();
        let failed = Some(log.failed).filter(|failed| !failed.is_empty());
        LogStatus { place: Some(log.place), keep_ms: Some(log.keep_ms), since_ms, upto_ms, failed }
    }

    fn page(&self) -> String {
        let Some((location, keep_ms)) = self.place.as_ref().zip(self.keep_ms) else {
            return "the backup log is off; enable it with nomad backup log LOCATION".to_owned();
        };
        let restorable = match self.since_ms.zip(self.upto_ms) {
            Some((since_ms, upto_ms)) => {
                format!("any time from {} to {}", format::datetime(since_ms), format::datetime(upto_ms))
            }
            None => "none yet: the log is catching up, or creating a backup first".to_owned(),
        };
        let mut rows = vec![
            ("location", escaped(location)),
            ("retention", nodenomad_view::humanize::short_duration(keep_ms)),
            ("restorable", restorable),
        ];
        rows.extend(self.failed.as_ref().map(|why| ("failed", escaped(why))));
        table::pairs(&rows)
    }
}
