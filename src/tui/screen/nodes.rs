//! The nodes screen: each node's resource usage and replicas. Below the list are the links between nodes,
//! and their shares of the replicas.

use nodenomad_view::humanize;
use nodenomad_view::view_model::{NodeRow, ViewModel};
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::Line;

use super::{cpu_gauge, disk_gauge, links, node_name, ring, state};
use crate::app::App;
use crate::columns::NODES;
use crate::grid;

pub fn draw(app: &App, model: &ViewModel, buffer: &mut Buffer, list: Rect, below: Rect) {
    let rows = app.node_rows();
    grid::draw(buffer, list, NODES, app.sorted(), app.selected(), rows.len(), |at| row(rows[at], model));
    let spare = usize::from(below.width).saturating_sub(links::width(&model.links)) as u16;
    let spare = if spare < ring::SIDE_COLUMNS { 0 } else { spare };
    let [left, right] = Layout::horizontal([Constraint::Fill(1), Constraint::Length(spare)]).areas(below);
    links::draw(&model.links, buffer, left);
    ring::draw_nodes(model, buffer, right);
}

fn row(node: &NodeRow, model: &ViewModel) -> Vec<Line<'static>> {
    let view = &node.view;
    let optional = |text: Option<String>| Line::from(text.unwrap_or_else(|| "-".to_owned()));
    let known = |is_known: bool, text: String| Line::from(if is_known { text } else { "?".to_owned() });
    // The meta leader measures the rates and the clocks.
    let is_measured = model.unknown().is_none();
    let background = |class: usize| optional(node.background_percent.map(|all| format!("{}%", all[class])));
    vec![
        node_name(node).into(),
        optional(Some(view.locality()).filter(|label| !label.is_empty())),
        state(node.state, view.state.word()).into(),
        known(view.has_report(), humanize::short_duration(view.uptime_ms)),
        cpu_gauge(node, model),
        known(view.has_report(), humanize::short_size(node.memory_bytes)),
        disk_gauge(node),
        view.shown_replicas().to_string().into(),
        view.leaders.to_string().into(),
        node.redis_per_s.map_or(optional(None), |per_s| known(is_measured, humanize::short_count(per_s))),
        known(is_measured, format!("{:+}ms", node.clock_ahead_ms)),
        optional(node.certificate_left_ms.map(humanize::short_duration)),
        background(0),
        background(1),
        background(2),
        background(3),
        view.addr.clone().into(),
    ]
}
