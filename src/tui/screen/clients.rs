//! The clients screen: who causes the load, the most work first, with details of the selected client.

use nodenomad_model::id::NodeId;
use nodenomad_view::clients::ClientView;
use nodenomad_view::{escape, humanize};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::text::Line;

use super::{muted, plain, styled};
use crate::app::App;
use crate::columns::CLIENTS;
use crate::grid;
use crate::theme::{STRONG, Severity, SeverityStyle};
use crate::widgets::{LineWriter, Ramp, meter, pane};

pub fn draw(app: &App, buffer: &mut Buffer, list: Rect, below: Rect) {
    let rows = app.client_rows();
    grid::draw(buffer, list, CLIENTS, app.sorted(), app.selected(), rows.len(), |at| row(rows[at]));
    let Some(client) = app.selected_client() else {
        let inside = pane(buffer, below, "Clients");
        return LineWriter::new(buffer, inside).text(&absence(app), 0);
    };
    let inside = pane(buffer, below, &(client.label() + &omissions(app)));
    let mut writer = LineWriter::new(buffer, inside);
    writer.line(format!(
        "estimated CPU {:.1}%, {}/s, {} in progress, {}",
        client.work * 100.0,
        humanize::size(client.bytes_per_s as u64),
        client.in_progress,
        humanize::counted(client.watches, "watch", "watches"),
    ));
    let mut line = vec![muted("busiest prefix "), plain(client.prefix.as_deref().unwrap_or("-"))];
    if client.limit_per_s.is_some() {
        let text = format!("limit {} refuses {}/s  ", client.limit_text(), rate(client.refused_per_s));
        line.insert(0, styled(text, Severity::Warning.style()));
    }
    writer.line(line);
}

/// Says why the list is empty.
pub fn absence(app: &App) -> String {
    match &app.clients {
        None => "asking the nodes".to_owned(),
        Some(Err(why)) => escape::cell(why.as_bytes()),
        Some(Ok(list)) if !list.clients.is_empty() => "no client matches the filter".to_owned(),
        Some(Ok(_)) => format!("no recent requests{}", omissions(app)),
    }
}

/// Names the nodes whose clients are unknown, as the end of a sentence.
pub fn omissions(app: &App) -> String {
    match app.clients.iter().flatten().next().map_or(&[][..], |list| &list.unknown[..]) {
        [] => String::new(),
        [node] => format!("; {} unknown", NodeId(*node)),
        nodes => format!("; {} nodes unknown", nodes.len()),
    }
}

pub fn row(client: &ClientView) -> Vec<Line<'static>> {
    let limit = if client.limit_per_s.is_some() { Severity::Warning.style() } else { Default::default() };
    vec![
        styled(client.user_text(), STRONG).into(),
        muted(escape::cell(client.address.as_bytes())).into(),
        escape::cell(client.protocol.as_bytes()).into(),
        share(client.share),
        rate(client.requests_per_s).into(),
        humanize::short_size(client.bytes_per_s as u64).into(),
        humanize::short_ms(client.p99_us).into(),
        client.in_progress.to_string().into(),
        client.watches.to_string().into(),
        styled(client.limit_text(), limit).into(),
        client.prefix.clone().unwrap_or_else(|| "-".to_owned()).into(),
    ]
}

/// A meter for a fraction of all work.
pub fn share(fraction: f64) -> Line<'static> {
    meter((fraction * 100.0).round() as u64, 6, Ramp::SHARE)
}

pub fn rate(per_s: f64) -> String {
    if per_s < 9.95 { format!("{per_s:.1}") } else { humanize::short_count(per_s.round() as u64) }
}
