//! All shards, to sort and to filter; below, more about the selected one.

use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::text::{Line, Span};

use super::{muted, plain, split, state, styled};
use crate::app::App;
use crate::columns::SHARDS;
use crate::grid;
use crate::look::{STRONG, State};
use crate::pen::{Pen, pane};
use crate::picture::{Picture, Shard};
use crate::spell;
use crate::view::ReplicaView;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::state::ReplicaState;

pub fn draw(app: &App, picture: &Picture, buffer: &mut Buffer, area: Rect) {
    let (list, detail) = split(app, area);
    let rows = app.shard_rows();
    grid::draw(buffer, list, SHARDS, app.sorted(), app.selected(), rows.len(), |at| row(rows[at]));
    if let Some(shard) = app.selected_shard().filter(|_| detail.height > 0) {
        details(shard, picture, buffer, detail);
    }
}

fn row(shard: &Shard) -> Vec<Span<'static>> {
    let view = &shard.view;
    vec![
        plain(ShardId(view.id).to_string()),
        plain(shard.range.clone()),
        plain(spell::short_size(view.bytes)),
        plain(view.leader.map_or("-".to_owned(), |node| NodeId(node).to_string())),
        plain(copies(shard)),
        plain(spell::short_count(shard.operations_per_s)),
        plain(spell::short_ms(shard.p99_us)),
        state(shard.state, &shard.says),
    ]
}

/// Where its replicas are; learners in brackets, and where one is going.
pub fn copies(shard: &Shard) -> String {
    let one = |replica: &ReplicaView| {
        let node = NodeId(replica.node);
        match shard.moving {
            Some((from, to)) if from == replica.node => format!("{node}→{}", NodeId(to)),
            _ if replica.role == "learner" => format!("({node})"),
            _ => node.to_string(),
        }
    };
    // The one that is being made is named where it comes from.
    let target = shard.moving.map(|(_, to)| to);
    let replicas = shard.view.replicas.iter().filter(|replica| Some(replica.node) != target);
    replicas.map(one).collect::<Vec<_>>().join(" ")
}

fn details(shard: &Shard, picture: &Picture, buffer: &mut Buffer, area: Rect) {
    let (view, id) = (&shard.view, ShardId(shard.view.id));
    let inside = pane(buffer, area, &format!("{id}: {}", shard.range));
    let mut pen = Pen::new(buffer, inside);
    let last = view.replicas.iter().map(|replica| replica.last_index).max().unwrap_or(0);
    let term = view.replicas.iter().map(|replica| replica.term).max().unwrap_or(0);
    let past = match shard.watermark_ms {
        0 => "-".to_owned(),
        ms => spell::short_span(picture.now_ms.saturating_sub(ms)),
    };
    let text = format!(
        "{} keys, {}; epoch {}, term {term}, log up to {}; the past can be read for {past}",
        spell::count(view.keys),
        spell::size(view.bytes),
        view.epoch,
        spell::count(last),
    );
    pen.text(&text, 2);
    pen.line(muted(format!(
        "{:<6}{:<9}{:<11}{:>9}{:>10}{:>12}",
        "node", "role", "state", "behind", "unflushed", "round trip"
    )));
    for replica in &view.replicas {
        let behind = last.saturating_sub(replica.applied_index);
        let unflushed = replica.applied_index.saturating_sub(replica.flushed_index);
        let leader = view.leader.and_then(|leader| picture.node(leader));
        let way = leader.and_then(|leader| leader.links.get(&replica.node));
        let way = way.map_or("-".to_owned(), |us| format!("{} ms", spell::short_ms(*us)));
        let is_sound =
            matches!(replica.state, ReplicaState::Leader | ReplicaState::Follower | ReplicaState::Learner);
        let style = if is_sound { State::Good } else { State::Bad }.style();
        pen.line(Line::from(vec![
            styled(format!("{:<6}", NodeId(replica.node).to_string()), STRONG),
            plain(format!("{:<9}", replica.role)),
            styled(format!("{:<11}", replica.state), style),
            plain(format!("{:>9}{:>10}{way:>12}", spell::short_count(behind), spell::short_count(unflushed))),
        ]));
    }
    pen.line(Line::from(vec![
        muted("try "),
        plain(format!("nomad why shard {id}; nomad shard lead {id} --to NODE")),
    ]));
}
