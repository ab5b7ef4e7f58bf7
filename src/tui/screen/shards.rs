//! The shards screen: a list that can be sorted and filtered, with details of the selected shard below it.

use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::reports::state::ReplicaState;
use nodenomad_model::wording::counted;
use nodenomad_view::cluster::ReplicaView;
use nodenomad_view::humanize;
use nodenomad_view::links::{LinkState, LinkView};
use nodenomad_view::view_model::{ShardRow, ViewModel};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::text::Line;

use super::{load_text, muted, node_id, plain, state, styled};
use crate::app::App;
use crate::columns::SHARDS;
use crate::grid;
use crate::theme::{STRONG, Severity, SeverityStyle, node_style};
use crate::widgets::{LineWriter, pane};

pub fn draw(app: &App, model: &ViewModel, buffer: &mut Buffer, list: Rect, detail: Rect) {
    let rows = app.shard_rows();
    grid::draw(buffer, list, SHARDS, app.sorted(), app.selected(), rows.len(), |at| row(rows[at], model));
    if let Some(shard) = app.selected_shard().filter(|_| detail.height > 0) {
        details(shard, model, buffer, detail);
    }
}

pub fn row(shard: &ShardRow, model: &ViewModel) -> Vec<Line<'static>> {
    let view = &shard.view;
    let cells = [
        plain(ShardId(view.id).to_string()),
        plain(shard.range.clone()),
        plain(humanize::short_size(view.bytes)),
        view.leader.map_or(plain("-"), node_id),
        plain(replica_list(shard)),
        plain(load_text(shard, model)),
        plain(humanize::short_ms(shard.p99_us)),
        state(shard.state, &shard.status),
    ];
    cells.map(Line::from).into()
}

/// Formats the nodes that host a shard's replicas. Learners are in parentheses, and a migrating replica has
/// an arrow to its target.
pub fn replica_list(shard: &ShardRow) -> String {
    let format_replica = |replica: &ReplicaView| {
        let node = NodeId(replica.node);
        match shard.moving {
            Some((from, to)) if from == replica.node => format!("{node}→{}", NodeId(to)),
            _ if replica.role == "learner" => format!("({node})"),
            _ => node.to_string(),
        }
    };
    // The target replica is shown next to its source instead.
    let target = shard.moving.map(|(_, to)| to);
    let replicas = shard.view.replicas.iter().filter(|replica| Some(replica.node) != target);
    replicas.map(format_replica).collect::<Vec<_>>().join(" ")
}

fn details(shard: &ShardRow, model: &ViewModel, buffer: &mut Buffer, area: Rect) {
    let (view, id) = (&shard.view, ShardId(shard.view.id));
    let inside = pane(buffer, area, &format!("{id}: {}", shard.range));
    let mut writer = LineWriter::new(buffer, inside);
    let last = view.replicas.iter().map(|replica| replica.last_index).max().unwrap_or(0);
    let term = view.replicas.iter().map(|replica| replica.term).max().unwrap_or(0);
    let retained = match shard.watermark_ms {
        0 => "-".to_owned(),
        ms => humanize::short_duration(model.now_ms.saturating_sub(ms)),
    };
    let text = format!(
        "{}, {}; epoch {}, term {term}, last log index {}; history retained for {retained}",
        counted(view.keys, "key", "keys"),
        humanize::size(view.bytes),
        view.epoch,
        humanize::count(last),
    );
    writer.text(&text, 2);
    writer.line(muted(format!(
        "{:<6}{:<9}{:<11}{:>9}{:>10}{:>12}",
        "node", "role", "state", "behind", "unflushed", "round trip"
    )));
    for replica in &view.replicas {
        let behind = last.saturating_sub(replica.applied_index);
        let unflushed = replica.applied_index.saturating_sub(replica.flushed_index);
        let round_trip = match view.leader.and_then(|leader| model.links.link(leader, replica.node)) {
            Some(LinkView { round_trip_us: Some(us), .. }) => format!("{} ms", humanize::short_ms(*us)),
            Some(link) if link.state == LinkState::Down => "link down".to_owned(),
            _ => "-".to_owned(),
        };
        let is_healthy =
            matches!(replica.state, ReplicaState::Leader | ReplicaState::Follower | ReplicaState::Learner);
        let style = if is_healthy { Severity::Good } else { Severity::Bad }.style();
        writer.line(Line::from(vec![
            styled(
                format!("{:<6}", NodeId(replica.node).to_string()),
                node_style(replica.node).patch(STRONG),
            ),
            plain(format!("{:<9}", replica.role)),
            styled(format!("{:<11}", replica.state), style),
            plain(format!(
                "{:>9}{:>10}{round_trip:>12}",
                humanize::short_count(behind),
                humanize::short_count(unflushed)
            )),
        ]));
    }
    writer.line(Line::from(vec![
        muted("try "),
        plain(format!("nomad why shard {id}; nomad shard lead {id} --to NODE")),
    ]));
}
