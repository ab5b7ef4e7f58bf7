//! `nomad outbox ls`: the lanes of all reachable nodes, and the dead-letter queue.

use crate::output::failure::Failure;
use crate::output::ui::Ui;
use crate::output::{format, table};
use nodenomad_admin::outbox::{self, LaneView, LetterView, Listing, WriteView};
use nodenomad_client::Client;
use nodenomad_view::escape;
use nodenomad_view::humanize::counted;

/// The width of a write's arguments in a table.
const ARGUMENT_COLUMNS: usize = 40;

/// Formats a write for a table.
pub fn write_text(write: Option<&WriteView>) -> String {
    let Some(write) = write else { return "-".to_owned() };
    let arguments = escape::short(&write.raw_arguments.join(&b' '), ARGUMENT_COLUMNS);
    format!("{} {} {arguments}", write.operation, escape::cell(&write.raw_key)).trim_end().to_owned()
}

pub fn letters(count: usize) -> String {
    counted(count as u64, "dead letter", "dead letters")
}

pub async fn show(ui: &Ui, client: &Client, from: u64, limit: usize) -> Result<(), Failure> {
    let listing = ui.warned(outbox::list(client, from, Some(limit)).await?);
    let numbers =
        || listing.dead_letters.iter().flatten().map(|letter| letter.number.to_string()).collect::<Vec<_>>();
    ui.show(&listing, || render(ui, &listing), || numbers().join("\n"))?;
    if let Some(LaneView { lane, .. }) = listing.lanes.iter().find(|lane| lane.lost > 0) {
        ui.note(&format!("if no node has an intact copy, give up the lost writes: nomad outbox drop {lane}"));
    }
    if let Some(next) = listing.next {
        ui.note(&format!("there are more dead letters: nomad outbox ls --from {next}"));
    }
    Ok(())
}

fn render(ui: &Ui, listing: &Listing) -> String {
    let lane_row = |lane: &LaneView| {
        let problem = escape::cell(lane.problem.as_deref().unwrap_or("-").as_bytes());
        vec![
            lane.lane.clone(),
            format!("n{}", lane.node),
            format::count(lane.pending),
            lane.oldest_ms.map_or("-".to_owned(), format::datetime),
            if lane.lost > 0 { format!("{} lost; {problem}", format::count(lane.lost)) } else { problem },
        ]
    };
    let letter_row = |letter: &LetterView| {
        vec![
            letter.number.to_string(),
            format::datetime(letter.accepted_ms),
            write_text(letter.write.as_ref()),
            escape::cell(letter.message.as_bytes()),
        ]
    };
    let section = |header: &[&str], rows: Vec<Vec<String>>, none: &str| match rows.is_empty() {
        true => none.to_owned(),
        false => table::render(ui.columns(), header, rows).trim_end().to_owned(),
    };
    let rows = listing.lanes.iter().map(lane_row).collect();
    let none = match listing.unreachable_nodes.is_empty() {
        true => "no undelivered writes",
        false => "no undelivered writes on the nodes that responded",
    };
    let mut sections = vec![section(&["LANE", "ON", ">WRITES", "OLDEST", "PROBLEM"], rows, none)];
    if let Some(letters) = &listing.dead_letters {
        let rows = letters.iter().map(letter_row).collect();
        sections.push(section(&[">LETTER", "ACCEPTED", "WRITE", "REASON"], rows, "no dead letters"));
    }
    sections.join("\n\n")
}
