//! The lists of the monitor: which rows there are, in which order, and which one is selected.

use ratatui::layout::{Position, Rect};

use crate::columns::{Column, MIGRATIONS, NODES, SHARDS, compare_migrations, compare_nodes, compare_shards};
use crate::grid::column_at;
use crate::list::{Cursor, Sorting, first_shown};
use crate::migration::MigrationView;
use nodenomad_model::id::{MigrationId, NodeId, ShardId};

use super::{App, Node, Screen, Shard};

impl App {
    /// The shards to show. On the ring they are in the order of their keys.
    pub fn shard_rows(&self) -> Vec<&Shard> {
        let Some(picture) = self.picture() else { return Vec::new() };
        if self.screen == Screen::Ring {
            let mut rows: Vec<&Shard> = picture.shards.iter().filter(|shard| shard.view.id != 0).collect();
            rows.sort_by_key(|shard| shard.place);
            return rows;
        }
        let wanted = self.filter.to_lowercase();
        let fits = |shard: &&Shard| {
            let nodes = || shard.view.replicas.iter().map(|replica| NodeId(replica.node).to_string());
            contains(&wanted, [&ShardId(shard.view.id).to_string(), &shard.says, &shard.range])
                || nodes().any(|node| node == wanted)
        };
        let mut rows: Vec<&Shard> = picture.shards.iter().filter(fits).collect();
        let sorting = self.shards.1;
        rows.sort_by(|a, b| sorting.apply(compare_shards(a, b, sorting.column)));
        rows
    }

    pub fn node_rows(&self) -> Vec<&Node> {
        let Some(picture) = self.picture() else { return Vec::new() };
        let wanted = self.filter.to_lowercase();
        let fits = |node: &&Node| {
            let view = &node.view;
            contains(&wanted, [&NodeId(view.id).to_string(), &view.zone, view.state.word(), &view.addr])
        };
        let mut rows: Vec<&Node> = picture.nodes.iter().filter(fits).collect();
        let sorting = self.nodes.1;
        rows.sort_by(|a, b| sorting.apply(compare_nodes(a, b, sorting.column)));
        rows
    }

    pub fn migration_rows(&self) -> Vec<&MigrationView> {
        let Some(picture) = self.picture() else { return Vec::new() };
        let wanted = self.filter.to_lowercase();
        let fits = |one: &&MigrationView| {
            let nodes = [one.source, one.target].map(|node| NodeId(node).to_string());
            let names = [MigrationId(one.id).to_string(), ShardId(one.shard).to_string()];
            contains(&wanted, [&names[0], &names[1], one.state.word(), &one.stage.to_string()])
                || nodes.contains(&wanted)
        };
        let mut rows: Vec<&MigrationView> = picture.migrations.iter().filter(fits).collect();
        let sorting = self.migrations.1;
        // The first column is the order of the picture.
        rows.sort_by(|a, b| sorting.apply(compare_migrations(a, b, sorting.column)));
        rows
    }

    pub(super) fn shard_ids(&self) -> Vec<u64> {
        self.shard_rows().iter().map(|shard| shard.view.id).collect()
    }

    fn ids(&self) -> Vec<u64> {
        match self.screen {
            Screen::Shards | Screen::Ring => self.shard_ids(),
            Screen::Nodes => self.node_rows().iter().map(|node| node.view.id).collect(),
            Screen::Migrations => self.migration_rows().iter().map(|one| one.id).collect(),
            Screen::Overview | Screen::Charts => Vec::new(),
        }
    }

    /// How many rows the list that is shown has.
    pub fn rows(&self) -> usize {
        self.ids().len()
    }

    /// The selected row of the list that is shown.
    pub fn selected(&self) -> Option<usize> {
        self.cursor().row(&self.ids())
    }

    pub fn selected_shard(&self) -> Option<&Shard> {
        let id = self.shards.0.id(&self.shard_ids())?;
        self.picture()?.shard(id)
    }

    pub fn selected_node(&self) -> Option<&Node> {
        let ids: Vec<u64> = self.node_rows().iter().map(|node| node.view.id).collect();
        self.picture()?.node(self.nodes.0.id(&ids)?)
    }

    pub fn selected_migration(&self) -> Option<&MigrationView> {
        let rows = self.migration_rows();
        let ids: Vec<u64> = rows.iter().map(|one| one.id).collect();
        self.migrations.0.row(&ids).map(|row| rows[row])
    }

    /// How the list that is shown is sorted.
    pub fn sorted(&self) -> Sorting {
        match self.screen {
            Screen::Nodes => self.nodes.1,
            Screen::Migrations => self.migrations.1,
            _ => self.shards.1,
        }
    }

    pub(super) fn sorting(&mut self) -> &mut Sorting {
        match self.screen {
            Screen::Nodes => &mut self.nodes.1,
            Screen::Migrations => &mut self.migrations.1,
            _ => &mut self.shards.1,
        }
    }

    /// Of the list that is shown.
    pub(super) fn columns(&self) -> &'static [Column] {
        match self.screen {
            Screen::Nodes => NODES,
            Screen::Migrations => MIGRATIONS,
            _ => SHARDS,
        }
    }

    fn cursor(&self) -> Cursor {
        match self.screen {
            Screen::Nodes => self.nodes.0,
            Screen::Migrations => self.migrations.0,
            _ => self.shards.0,
        }
    }

    fn cursor_mut(&mut self) -> &mut Cursor {
        match self.screen {
            Screen::Nodes => &mut self.nodes.0,
            Screen::Migrations => &mut self.migrations.0,
            _ => &mut self.shards.0,
        }
    }

    /// The row that is selected because nobody chose one stays so, whatever is told next.
    pub(super) fn pin(&mut self) {
        if !self.cursor().is_chosen() {
            self.step(0);
        }
    }

    pub(super) fn step(&mut self, by: isize) {
        let ids = self.ids();
        self.cursor_mut().step(&ids, by);
    }

    /// Somebody clicked inside the list, whose first line has the names of the columns.
    pub(super) fn click(&mut self, list: Rect, at: Position) {
        let ids = self.ids();
        if at.y == list.y {
            if let Some(column) = column_at(self.columns(), list, at.x) {
                self.sorting().choose(column);
            }
            return;
        }
        let height = usize::from(list.height.saturating_sub(1));
        let first = first_shown(self.selected().unwrap_or(0), ids.len(), height);
        let row = first + usize::from(at.y - list.y) - 1;
        if row < ids.len() {
            self.cursor_mut().go(&ids, row);
        }
    }
}

/// `wanted` is in lower case.
fn contains<const N: usize>(wanted: &str, texts: [&str; N]) -> bool {
    wanted.is_empty() || texts.iter().any(|text| text.to_lowercase().contains(wanted))
}
