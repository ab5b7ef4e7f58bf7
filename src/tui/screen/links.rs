//! The pane of the nodes screen that shows the matrix of links between nodes.
//!
//! If the matrix does not fit, the pane keeps the rows and the columns with the most faulty links. Spare lines give the
//! causes of the faults.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use nodenomad_model::id::NodeId;
use nodenomad_view::escape;
use nodenomad_view::humanize::{short_duration, short_ms};
use nodenomad_view::links::{LinkMatrix, LinkState, LinkView};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::text::{Line, Span};

use super::{muted, plain, state, styled};
use crate::theme::{STRONG, Severity, node_style};
use crate::widgets::{LineWriter, pane};

const TITLE: &str = "Links: round trip in ms";
/// The widths of a row's name and of a cell.
const NAME_WIDTH: usize = 6;
const CELL_WIDTH: usize = 7;
/// The width for the causes of faults.
const FAULTS_WIDTH: usize = 100;
/// Round-trip times above this are marked, in microseconds.
const SLOW_US: u64 = 50_000;

/// The width that the pane needs.
pub fn width(matrix: &LinkMatrix) -> usize {
    let text = if matrix.links.iter().any(LinkView::is_faulty) { FAULTS_WIDTH } else { TITLE.len() + 4 };
    text.max(3 + NAME_WIDTH + matrix.nodes.len() * CELL_WIDTH)
}

pub fn draw(matrix: &LinkMatrix, buffer: &mut Buffer, area: Rect) {
    // The border takes two lines and two columns, and the header takes one line.
    let rows = worst(matrix, usize::from(area.height.saturating_sub(3)), |link| link.from);
    let width = usize::from(area.width).saturating_sub(2 + NAME_WIDTH);
    let columns = worst(matrix, width / CELL_WIDTH, |link| link.to);
    let mut title = TITLE.to_owned();
    if matrix.links.iter().any(|link| link.lost > 0) {
        title += ", or lost heartbeats";
    }
    if rows.len().min(columns.len()) < matrix.nodes.len() {
        title += &format!("; worst of {} nodes", matrix.nodes.len());
    }
    let inside = pane(buffer, area, &title);
    let mut writer = LineWriter::new(buffer, inside);
    let name = |to: &u64| styled(format!("{:>CELL_WIDTH$}", NodeId(*to).to_string()), node_style(*to));
    writer.line(Line::from_iter([plain(" ".repeat(NAME_WIDTH))].into_iter().chain(columns.iter().map(name))));
    for from in rows {
        let mut line = vec![styled(
            format!("{:<NAME_WIDTH$}", NodeId(from).to_string()),
            node_style(from).patch(STRONG),
        )];
        for to in &columns {
            let span = matrix.link(from, *to).map_or_else(|| muted("·"), cell);
            line.push(styled(format!("{:>CELL_WIDTH$}", span.content), span.style));
        }
        writer.line(Line::from(line));
    }
    let mut faulty: Vec<&LinkView> = matrix.links.iter().filter(|link| link.is_faulty()).collect();
    faulty.sort_by_key(|link| link.state != LinkState::Down);
    for link in faulty.into_iter().take(usize::from(writer.rows_left())) {
        writer.line(describe(link));
    }
}

/// The `count` nodes that are this `end` of the most faulty links, ordered by ID.
fn worst(matrix: &LinkMatrix, count: usize, end: fn(&LinkView) -> u64) -> Vec<u64> {
    // The numbers of down links and of faulty links.
    let mut faults: BTreeMap<u64, (usize, usize)> = BTreeMap::new();
    for link in matrix.links.iter().filter(|link| link.is_faulty()) {
        let (down, all) = faults.entry(end(link)).or_default();
        *down += usize::from(link.state == LinkState::Down);
        *all += 1;
    }
    let mut nodes = matrix.nodes.clone();
    nodes.sort_by_key(|node| Reverse(faults.get(node).copied()));
    nodes.truncate(count);
    nodes.sort_unstable();
    nodes
}

fn cell(link: &LinkView) -> Span<'static> {
    match (link.state, link.round_trip_us) {
        (LinkState::Down, _) => state(Severity::Bad, "down"),
        (LinkState::Unknown, _) => muted("?"),
        _ if link.lost > 0 => state(Severity::Warning, &format!("{}%", link.lost)),
        (_, Some(us)) if us > SLOW_US => state(Severity::Warning, &short_ms(us)),
        (_, Some(us)) => plain(short_ms(us)),
        (_, None) => plain("up"),
    }
}

fn describe(link: &LinkView) -> String {
    let fault = match link.down_ms {
        Some(ms) => format!("down for {}", short_duration(ms)),
        None if link.lost > 0 => format!("{}% lost", link.lost),
        None => "down".to_owned(),
    };
    let cause = link.cause.as_ref().map(|cause| format!(": {}", escape::cell(cause.as_bytes())));
    format!("{}→{} {fault}{}", NodeId(link.from), NodeId(link.to), cause.unwrap_or_default())
}
