//! Bringing keys back from the history that the cluster keeps anyway.

use serde::Serialize;

use crate::exit::Exit;
use crate::fail::{Answer, Failure, OrFail};
use crate::global::Global;
use crate::progress::{Progress, Unit};
use crate::session;
use crate::spell;
use crate::when::{When, cluster_time};
use nodenomad_backup::undo::{Undo, Undone};
use nodenomad_client::Client;
use nodenomad_model::key::KeyRange;
use nodenomad_model::time::Timestamp;
use nodenomad_net::chance::Chance;
use nodenomad_tui::escape;

/// What was done, or would be.
#[derive(Serialize)]
struct Report {
    dry_run: bool,
    ts: u64,
    ts_text: String,
    keys: u64,
    put_back: u64,
    removed: u64,
    transactions: u64,
    duration_ms: u64,
}

/// Does it, once somebody has agreed.
pub async fn run(global: &Global, range: KeyRange, when: When, dry_run: bool) -> Answer {
    let ui = global.ui();
    let client = session::connect(global).await?;
    let now = cluster_time(&client).await?;
    let at = when.at(now);
    if at > now {
        return Err(Failure::usage(format!("{} has not come yet", spell::moment(at.ms())))
            .because(format!("there it is {}", spell::moment(now.ms())))
            .cure("the same with --at -3m for three minutes ago"));
    }
    if dry_run || !global.yes {
        let (report, undone) = undo(global, &client, range.clone(), at, true).await?;
        let is_needed = undone.put_back + undone.removed > 0;
        if dry_run || !is_needed {
            ui.show(&report, || page(&report, &undone), || report.put_back.to_string())?;
            return Ok(Exit::Done);
        }
        ui.note(&page(&report, &undone));
        if !ui.confirm("Restore the old values, and remove the keys created since then?")? {
            return Ok(Exit::No);
        }
    }
    let (report, undone) = undo(global, &client, range, at, false).await?;
    ui.after_write().show(&report, || sum(&report, &undone), || report.put_back.to_string())?;
    Ok(Exit::Done)
}

async fn undo(
    global: &Global,
    client: &Client,
    range: KeyRange,
    at: Timestamp,
    dry_run: bool,
) -> Result<(Report, Undone), Failure> {
    let label = if dry_run { "comparing" } else { "bringing back" };
    let mut progress = Progress::start(&global.ui(), label, Unit::Keys, None);
    let undo = Undo { client: client.clone(), range, at, dry_run, chance: Chance::system() };
    let mut undone = Undone::default();
    let ended = undo.run(&mut undone, |done| progress.at(done.keys)).await;
    let duration_ms = progress.finish().as_millis() as u64;
    let moment = spell::moment(at.ms());
    ended.or_fail(|| format!("cannot bring back how it was at {moment}")).map_err(|failure| {
        match undone.transactions > 0 && !dry_run {
            true => {
                let done = spell::count(undone.put_back + undone.removed);
                failure.because(format!("{done} keys were brought back before that")).after_changes()
            }
            false => failure,
        }
    })?;
    let Undone { keys, put_back, removed, transactions, .. } = undone;
    let report = Report {
        dry_run,
        ts: at.0,
        ts_text: at.to_string(),
        keys,
        put_back,
        removed,
        transactions,
        duration_ms,
    };
    Ok((report, undone))
}

/// What would be done, with the first keys.
fn page(report: &Report, undone: &Undone) -> String {
    let (put_back, removed) = (spell::count(report.put_back), spell::count(report.removed));
    let at = spell::moment(Timestamp(report.ts).ms());
    if report.put_back + report.removed == 0 {
        return format!("nothing has changed since {at}");
    }
    let mut text = format!("as at {at}: to put back {put_back}, to remove {removed}");
    for example in &undone.examples {
        let what = if example.is_removed { "remove  " } else { "put back" };
        text += &format!("\n  {what}  {}", escape::short(&example.key, 60));
    }
    let left = report.put_back + report.removed - undone.examples.len() as u64;
    if left > 0 {
        text += &format!("\n  and {} more", spell::count(left));
    }
    text
}

fn sum(report: &Report, undone: &Undone) -> String {
    if report.put_back + report.removed == 0 {
        return page(report, undone);
    }
    let (put_back, removed) = (spell::count(report.put_back), spell::count(report.removed));
    let how = match undone.transactions {
        0 | 1 => "all at one moment".to_owned(),
        more => format!("in {} transactions", spell::count(more)),
    };
    format!("put back {put_back}, removed {removed}, {how}, in {}", spell::span(report.duration_ms))
}
