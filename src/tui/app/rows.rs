//! Filtering, sorting and selection of the rows in the monitor's lists.

use ratatui::layout::{Position, Rect};

use crate::columns::{Column, MIGRATIONS, NODES, SHARDS, compare_migrations, compare_nodes, compare_shards};
use crate::grid::column_at;
use crate::list::{Cursor, Sorting, first_visible_row};
use crate::migration::MigrationView;
use nodenomad_model::id::{MigrationId, NodeId, ShardId};

use super::{App, NodeRow, Screen, ShardRow};

impl App {
    /// The shards to display. The ring screen shows them in key order.
    pub fn shard_rows(&self) -> Vec<&ShardRow> {
        let Some(model) = self.view_model() else { return Vec::new() };
        if self.screen == Screen::Ring {
            let mut rows: Vec<&ShardRow> = model.shards.iter().filter(|shard| shard.view.id != 0).collect();
            rows.sort_by_key(|shard| shard.key_index);
            return rows;
        }
        let filter = self.filter.to_lowercase();
        let matches_filter = |shard: &&ShardRow| {
            let nodes = || shard.view.replicas.iter().map(|replica| NodeId(replica.node).to_string());
            contains(&filter, [&ShardId(shard.view.id).to_string(), &shard.status, &shard.range])
                || nodes().any(|node| node == filter)
        };
        let mut rows: Vec<&ShardRow> = model.shards.iter().filter(matches_filter).collect();
        let sorting = self.shards.1;
        rows.sort_by(|a, b| sorting.apply(compare_shards(a, b, sorting.column)));
        rows
    }

    pub fn node_rows(&self) -> Vec<&NodeRow> {
        let Some(model) = self.view_model() else { return Vec::new() };
        let filter = self.filter.to_lowercase();
        let matches_filter = |node: &&NodeRow| {
            let view = &node.view;
            contains(&filter, [&NodeId(view.id).to_string(), &view.locality(), view.state.word(), &view.addr])
        };
        let mut rows: Vec<&NodeRow> = model.nodes.iter().filter(matches_filter).collect();
        let sorting = self.nodes.1;
        rows.sort_by(|a, b| sorting.apply(compare_nodes(a, b, sorting.column)));
        rows
    }

    pub fn migration_rows(&self) -> Vec<&MigrationView> {
        let Some(model) = self.view_model() else { return Vec::new() };
        let filter = self.filter.to_lowercase();
        let matches_filter = |migration: &&MigrationView| {
            let nodes = [migration.source, migration.target].map(|node| NodeId(node).to_string());
            let names = [MigrationId(migration.id).to_string(), ShardId(migration.shard).to_string()];
            contains(&filter, [&names[0], &names[1], migration.state.word(), &migration.stage.to_string()])
                || nodes.contains(&filter)
        };
        let mut rows: Vec<&MigrationView> = model.migrations.iter().filter(matches_filter).collect();
        let sorting = self.migrations.1;
        // Sorting by the first column keeps the view model's order.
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
            Screen::Migrations => self.migration_rows().iter().map(|migration| migration.id).collect(),
            Screen::Overview | Screen::Charts => Vec::new(),
        }
    }

    /// The number of rows in the current list.
    pub fn rows(&self) -> usize {
        self.ids().len()
    }

    /// The index of the selected row in the current list.
    pub fn selected(&self) -> Option<usize> {
        self.cursor().row(&self.ids())
    }

    pub fn selected_shard(&self) -> Option<&ShardRow> {
        let id = self.shards.0.id(&self.shard_ids())?;
        self.view_model()?.shard(id)
    }

    pub fn selected_node(&self) -> Option<&NodeRow> {
        let ids: Vec<u64> = self.node_rows().iter().map(|node| node.view.id).collect();
        self.view_model()?.node(self.nodes.0.id(&ids)?)
    }

    pub fn selected_migration(&self) -> Option<&MigrationView> {
        let rows = self.migration_rows();
        let ids: Vec<u64> = rows.iter().map(|migration| migration.id).collect();
        self.migrations.0.row(&ids).map(|row| rows[row])
    }

    /// The sort order of the current list.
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

    /// The columns of the current list.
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

    /// Turns the default selection into an explicit one, so that it stays on the same row when new data
    /// arrives.
    pub(super) fn pin_selection(&mut self) {
        if !self.cursor().is_chosen() {
            self.step(0);
        }
    }

    pub(super) fn step(&mut self, by: isize) {
        let ids = self.ids();
        self.cursor_mut().step(&ids, by);
    }

    /// Handles a click inside the list. The list's first line is the column header.
    pub(super) fn click(&mut self, list: Rect, at: Position) {
        let ids = self.ids();
        if at.y == list.y {
            if let Some(column) = column_at(self.columns(), list, at.x) {
                self.sorting().choose(column);
            }
            return;
        }
        let height = usize::from(list.height.saturating_sub(1));
        let first = first_visible_row(self.selected().unwrap_or(0), ids.len(), height);
        let row = first + usize::from(at.y - list.y) - 1;
        if row < ids.len() {
            self.cursor_mut().select(&ids, row);
        }
    }
}

/// Whether any of `texts` contains `filter`, which must be in lower case.
fn contains<const N: usize>(filter: &str, texts: [&str; N]) -> bool {
    filter.is_empty() || texts.iter().any(|text| text.to_lowercase().contains(filter))
}
