//! `nomad backup schedule`: configures automatic backups.

use std::time::Duration;

use serde::Serialize;

use crate::backup::args::address_for_nodes;
use crate::cluster::global::Global;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::CommandResult;
use crate::output::format;
use nodenomad_admin::backups;
use nodenomad_model::wire::BackupSchedule;
use nodenomad_net::wire::BackupReply;

/// Schedule automatic backups, or show the schedule
///
///   nomad backup schedule s3://BUCKET/PREFIX --every 1h --keep 24h,7d,4w,12m
///   nomad backup schedule
///   nomad backup schedule --off
///
/// The leader of the meta group creates the backups. Any node can become that
/// leader, so all nodes need access to the location. A folder must be shared by all
/// nodes. Set the bucket's credentials and NODENOMAD_BACKUP_KEY_FILE in the
/// environment of each nomad serve.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Schedule {
    /// Backup location: a folder that all nodes share, or s3://BUCKET/PREFIX
    #[arg(value_name = "LOCATION", requires = "every", add = crate::input::effect::Mutating)]
    place: Option<String>,

    /// Interval between backups
    #[arg(long, value_name = "TIME", value_parser = format::parse_duration, requires = "place")]
    every: Option<Duration>,

    /// Retention rule, as for nomad backup keep; by default all backups are kept
    #[arg(long, value_name = "RULE", value_parser = parse_rule, requires = "place")]
    keep: Option<String>,

    /// Limit the read rate to this many bytes per second, such as 50MiB
    #[arg(long, value_name = "BYTES", value_parser = format::parse_size, requires = "place")]
    limit: Option<u64>,

    /// Turn off scheduled backups
    #[arg(long, conflicts_with = "place", add = crate::input::effect::Mutating)]
    off: bool,
}

fn parse_rule(text: &str) -> Result<String, String> {
    super::parse_rule(text).map(|_| text.to_owned())
}

/// The schedule and the last backup, as the command prints them.
#[derive(Serialize)]
struct ScheduleStatus {
    place: Option<String>,
    every_ms: Option<u64>,
    keep: Option<String>,
    last: Option<LastBackup>,
}

#[derive(Serialize)]
struct LastBackup {
    id: String,
    place: String,
    time_ms: u64,
    bytes: u64,
    failed: Option<String>,
}

impl Schedule {
    pub async fn run(self, global: &Global) -> CommandResult {
        let schedule = match (self.place, self.every) {
            (Some(place), Some(every)) => Some(BackupSchedule {
                place: address_for_nodes(&place)?,
                every_ms: every.as_millis() as u64,
                keep: self.keep.unwrap_or_default(),
                bytes_per_s: self.limit.unwrap_or(0),
                owner: None,
            }),
            _ => self.off.then(BackupSchedule::default),
        };
        let client = session::connect(global).await?;
        let status = ScheduleStatus::new(match schedule {
            Some(schedule) => global.ui().warned(backups::set_schedule(&client, schedule).await?),
            None => backups::status(&client).await?,
        });
        global.ui().show(&status, || status.page(), || status.place.clone().unwrap_or_default())?;
        Ok(Exit::Done)
    }
}

impl ScheduleStatus {
    fn new(status: BackupReply) -> ScheduleStatus {
        let last = status.last.map(|last| LastBackup {
            time_ms: nodenomad_model::clock::time::Timestamp(last.at).ms(),
            id: last.id,
            place: last.place,
            bytes: last.bytes,
            failed: Some(last.failed).filter(|failed| !failed.is_empty()),
        });
        let schedule = status.schedule;
        ScheduleStatus {
            every_ms: schedule.as_ref().map(|schedule| schedule.every_ms),
            keep: schedule.as_ref().map(|schedule| schedule.keep.clone()).filter(|keep| !keep.is_empty()),
            place: schedule.map(|schedule| schedule.place),
            last,
        }
    }

    fn page(&self) -> String {
        let schedule = match (&self.place, self.every_ms) {
            (Some(place), Some(every_ms)) => {
                let keep = self
                    .keep
                    .as_ref()
                    .map_or("keeping all backups".to_owned(), |keep| format!("keeping {keep}"));
                format!("every {} to {place}, {keep}", format::format_duration(every_ms))
            }
            _ => "no backups are scheduled".to_owned(),
        };
        let last = match &self.last {
            None => "there is no backup yet".to_owned(),
            Some(last) => {
                let (time, size) = (format::datetime(last.time_ms), format::size(last.bytes));
                let failed = last
                    .failed
                    .as_ref()
                    .map_or(String::new(), |why| format!("\na later attempt failed: {why}"));
                format!("last backup: {time}, {size}, in {}{failed}", last.place)
            }
        };
        format!("{schedule}\n{last}")
    }
}
