//! The nodes screen: each node's resource usage and replicas. Below the list are the links between nodes.

use nodenomad_model::id::NodeId;
use nodenomad_view::humanize;
use nodenomad_view::view_model::{NodeRow, ViewModel};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::text::Span;

use super::{cpu_gauge, links, plain, split, state};
use crate::app::App;
use crate::columns::NODES;
use crate::grid;
use crate::widgets::bar;

pub fn draw(app: &App, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let (list, below) = split(app, area);
    let rows = app.node_rows();
    grid::draw(buffer, list, NODES, app.sorted(), app.selected(), rows.len(), |at| row(rows[at]));
    if below.height > 0 {
        links::draw(&model.links, buffer, below);
    }
}

fn row(node: &NodeRow) -> Vec<Span<'static>> {
    let view = &node.view;
    let dash = || "-".to_owned();
    let disk = node.disk_used.map_or_else(dash, |percent| format!("{} {percent:>3}%", bar(percent, 100, 7)));
    let background =
        |class: usize| plain(node.background_percent.map_or_else(dash, |all| format!("{}%", all[class])));
    vec![
        plain(NodeId(view.id).to_string()),
        plain(Some(view.locality()).filter(|label| !label.is_empty()).unwrap_or_else(dash)),
        state(node.state, view.state.word()),
        plain(humanize::short_duration(view.uptime_ms)),
        cpu_gauge(node, 5),
        plain(humanize::short_size(node.memory_bytes)),
        plain(disk),
        plain(view.shown_replicas().to_string()),
        plain(view.leaders.to_string()),
        plain(node.redis_per_s.map_or_else(dash, humanize::short_count)),
        plain(format!("{:+}ms", node.clock_ahead_ms)),
        plain(node.certificate_left_ms.map_or_else(dash, humanize::short_duration)),
        background(0),
        background(1),
        background(2),
        background(3),
        plain(view.addr.clone()),
    ]
}
