//! The nodes screen: each node's resource usage and replicas. Below the list are the round-trip times between
//! nodes.

use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::text::{Line, Span};

use super::{muted, plain, split, state, styled};
use crate::app::App;
use crate::columns::NODES;
use crate::grid;
use crate::humanize;
use crate::theme::{STRONG, Severity, SeverityStyle};
use crate::view_model::{NodeRow, ViewModel};
use crate::widgets::{LineWriter, bar, pane};
use nodenomad_model::id::NodeId;

/// Round-trip times above this are highlighted, in microseconds.
const SLOW_US: u64 = 50_000;

pub fn draw(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let (list, below) = split(app, area);
    let rows = app.node_rows();
    grid::draw(buffer, list, NODES, app.sorted(), app.selected(), rows.len(), |at| row(rows[at]));
    if below.height > 0 {
        round_trip_matrix(model, buffer, below);
    }
}

fn row(node: &NodeRow) -> Vec<Span<'static>> {
    let view = &node.view;
    let dash = || "-".to_owned();
    let disk = node.disk_used.map_or_else(dash, |percent| format!("{} {percent:>3}%", bar(percent, 100, 7)));
    vec![
        plain(NodeId(view.id).to_string()),
        plain(Some(view.locality()).filter(|label| !label.is_empty()).unwrap_or_else(dash)),
        state(node.state, view.state.word()),
        plain(humanize::short_duration(view.uptime_ms)),
        plain(format!("{}%", node.cpu_permille.div_ceil(10))),
        plain(humanize::short_size(node.memory_bytes)),
        plain(disk),
        plain(view.replicas.to_string()),
        plain(view.leaders.to_string()),
        plain(node.redis_per_s.map_or_else(dash, humanize::short_count)),
        plain(format!("{:+}ms", node.clock_ahead_ms)),
        plain(node.certificate_left_ms.map_or_else(dash, humanize::short_duration)),
        plain(view.addr.clone()),
    ]
}

/// Draws the matrix of round-trip times between all nodes, in milliseconds.
fn round_trip_matrix(model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let inside = pane(buffer, area, "Round-trip time of the last heartbeat, ms");
    let mut writer = LineWriter::new(buffer, inside);
    let shown = usize::from(inside.width.saturating_sub(6) / 7).min(model.nodes.len());
    let names = model.nodes.iter().take(shown).map(|to| format!("{:>7}", NodeId(to.view.id).to_string()));
    writer.line(muted(format!("{:<6}{}", "", names.collect::<String>())));
    for from in &model.nodes {
        let mut line = vec![styled(format!("{:<6}", NodeId(from.view.id).to_string()), STRONG)];
        for to in model.nodes.iter().take(shown) {
            line.push(match from.links.get(&to.view.id) {
                _ if to.view.id == from.view.id => muted(format!("{:>7}", "·")),
                None => muted(format!("{:>7}", "-")),
                Some(us) if *us > SLOW_US => {
                    styled(format!("{:>7}", humanize::short_ms(*us)), Severity::Warning.style())
                }
                Some(us) => plain(format!("{:>7}", humanize::short_ms(*us))),
            });
        }
        writer.line(Line::from(line));
    }
}
