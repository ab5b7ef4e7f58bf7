//! Filtering, sorting and selection of the rows in the monitor's lists.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_view::activity::Activity;
use nodenomad_view::clients::ClientView;
use nodenomad_view::view_model::{NodeRow, ShardRow};
use ratatui::layout::{Position, Rect};

use super::{App, GridCursor, Screen};
use crate::columns::{
    CLIENTS, Column, MIGRATIONS, NODES, SHARDS, compare_clients, compare_migrations, compare_nodes,
    compare_shards,
};
use crate::grid::column_at;
use crate::list::{Cursor, Sorting, first_visible_row};

impl App {
    /// The shards to display. The ring and the grid show them in key order.
    pub fn shard_rows(&self) -> Vec<&ShardRow> {
        let Some(model) = self.view_model() else { return Vec::new() };
        if self.screen == Screen::Ring {
            let mut rows: Vec<&ShardRow> = model.shards.iter().filter(|shard| shard.view.id != 0).collect();
            rows.sort_by_key(|shard| shard.key_index);
            return rows;
        }
        let filter = self.filter.to_lowercase();
        let node = model.nodes.iter().map(|node| node.view.id).find(|id| NodeId(*id).to_string() == filter);
        let matches_filter = |shard: &&ShardRow| {
            filter.is_empty()
                || shard.view.replicas.iter().any(|replica| Some(replica.node) == node)
                || contains(&filter, [&shard.range, &shard.status, &ShardId(shard.view.id).to_string()])
        };
        let mut rows: Vec<&ShardRow> = model.shards.iter().filter(matches_filter).collect();
        if self.screen == Screen::Grid {
            rows.sort_by_key(|shard| shard.key_index);
            return rows;
        }
        let sorting = self.shards.1;
        rows.sort_by(|a, b| sorting.apply(compare_shards(a, b, sorting.column)));
        rows
    }

    pub fn node_rows(&self) -> Vec<&NodeRow> {
        let Some(model) = self.view_model() else { return Vec::new() };
        let filter = self.filter.to_lowercase();
        let matches_filter = |node: &&NodeRow| {
            let view = &node.view;
            contains(
                &filter,
                [&NodeId(view.id).to_string(), &view.locality(), view.state.word(), &view.addr, &view.name],
            )
        };
        let mut rows: Vec<&NodeRow> = model.nodes.iter().filter(matches_filter).collect();
        let sorting = self.nodes.1;
        rows.sort_by(|a, b| sorting.apply(compare_nodes(a, b, sorting.column)));
        rows
    }

    pub fn activity_rows(&self) -> Vec<&Activity> {
        let Some(model) = self.view_model() else { return Vec::new() };
        let filter = self.filter.to_lowercase();
        let mut rows: Vec<&Activity> =
            model.activity.iter().filter(|activity| activity.matches(&filter)).collect();
        let sorting = self.migrations.1;
        // Sorting by the first column keeps the view model's order.
        rows.sort_by(|a, b| sorting.apply(compare_migrations(a, b, sorting.column)));
        rows
    }

    /// All clients, the most work first.
    pub fn all_clients(&self) -> &[ClientView] {
        match &self.clients {
            Some(Ok(list)) => &list.clients,
            _ => &[],
        }
    }

    pub fn client_rows(&self) -> Vec<&ClientView> {
        let filter = self.filter.to_lowercase();
        let matches_filter = |client: &&ClientView| {
            contains(&filter, [&client.label(), client.prefix.as_deref().unwrap_or_default()])
        };
        let mut rows: Vec<&ClientView> = self.all_clients().iter().filter(matches_filter).collect();
        let sorting = self.client_list.1;
        rows.sort_by(|a, b| sorting.apply(compare_clients(a, b, sorting.column)));
        rows
    }

    pub fn selected_client(&self) -> Option<&ClientView> {
        let rows = self.client_rows();
        self.client_list.0.row(&client_ids(&rows)).map(|row| rows[row])
    }

    fn shard_ids(&self) -> Vec<u64> {
        self.shard_rows().iter().map(|shard| shard.view.id).collect()
    }

    fn ids(&self) -> Vec<u64> {
        match self.screen {
            Screen::Shards | Screen::Ring | Screen::Grid => self.shard_ids(),
            Screen::Nodes => self.node_rows().iter().map(|node| node.view.id).collect(),
            Screen::Migrations => self.activity_rows().iter().map(|activity| activity.id).collect(),
            Screen::Clients => client_ids(&self.client_rows()),
            Screen::Overview | Screen::Charts | Screen::Heat | Screen::Keys => Vec::new(),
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
        let id = match self.screen {
            Screen::Heat => self.heat_map.selected_shard()?,
            Screen::Grid => self.cursor().id(&self.shard_ids())?,
            _ => self.shards.0.id(&self.shard_ids())?,
        };
        self.view_model()?.shard(id)
    }

    pub fn selected_node(&self) -> Option<&NodeRow> {
        if self.screen == Screen::Grid {
            let nodes = &self.view_model()?.nodes;
            return nodes.get(self.grid.column(nodes, self.selected_leader())?);
        }
        let ids: Vec<u64> = self.node_rows().iter().map(|node| node.view.id).collect();
        self.view_model()?.node(self.nodes.0.id(&ids)?)
    }

    pub fn selected_activity(&self) -> Option<&Activity> {
        let rows = self.activity_rows();
        let ids: Vec<u64> = rows.iter().map(|activity| activity.id).collect();
        self.migrations.0.row(&ids).map(|row| rows[row])
    }

    /// The sort order of the current list.
    pub fn sorted(&self) -> Sorting {
        match self.screen {
            Screen::Nodes => self.nodes.1,
            Screen::Migrations => self.migrations.1,
            Screen::Clients => self.client_list.1,
            _ => self.shards.1,
        }
    }

    pub(super) fn sorting(&mut self) -> &mut Sorting {
        match self.screen {
            Screen::Nodes => &mut self.nodes.1,
            Screen::Migrations => &mut self.migrations.1,
            Screen::Clients => &mut self.client_list.1,
            _ => &mut self.shards.1,
        }
    }

    /// The columns of the current list.
    pub(super) fn columns(&self) -> &'static [Column] {
        match self.screen {
            Screen::Nodes => NODES,
            Screen::Migrations => MIGRATIONS,
            Screen::Clients => CLIENTS,
            _ => SHARDS,
        }
    }

    fn cursor(&self) -> Cursor {
        match self.screen {
            Screen::Nodes => self.nodes.0,
            Screen::Migrations => self.migrations.0,
            Screen::Clients => self.client_list.0,
            Screen::Grid => self.grid.shard.or(self.hottest()),
            _ => self.shards.0,
        }
    }

    fn cursor_mut(&mut self) -> &mut Cursor {
        match self.screen {
            Screen::Nodes => &mut self.nodes.0,
            Screen::Migrations => &mut self.migrations.0,
            Screen::Clients => &mut self.client_list.0,
            Screen::Grid => &mut self.grid.shard,
            _ => &mut self.shards.0,
        }
    }

    /// Turns the default selection into an explicit one, so that it stays on the same row when new data
    /// arrives. The grid and the clients follow their busiest row instead, and the activity list its first.
    pub(super) fn pin_selection(&mut self) {
        if !matches!(self.screen, Screen::Grid | Screen::Clients | Screen::Migrations)
            && !self.cursor().is_chosen()
        {
            self.step(0);
        }
    }

    pub(super) fn step(&mut self, by: isize) {
        if self.screen == Screen::Heat {
            return self.heat_map.step(by);
        }
        if by != 0 {
            self.awaited_migration = None;
        }
        let mut cursor = self.cursor();
        cursor.step(&self.ids(), by);
        *self.cursor_mut() = cursor;
    }

    pub(super) fn step_column(&mut self, by: isize) {
        let Some(model) = self.view_model().cloned() else { return };
        let leader = self.selected_leader();
        self.step(0);
        self.grid.step_column(&model.nodes, leader, by);
    }

    fn selected_leader(&self) -> Option<u64> {
        self.selected_shard()?.view.leader
    }

    fn hottest(&self) -> Option<u64> {
        Some(self.view_model()?.hottest_shard()?.view.id)
    }

    pub(super) fn select_hottest(&mut self) {
        self.filter.clear();
        match self.screen {
            Screen::Heat => self.heat_map.follow_hottest(),
            Screen::Grid => self.grid = GridCursor::default(),
            _ => self.shards.0 = Cursor::default().or(self.hottest()),
        }
    }

    /// Opens the grid at the shard that holds the key with this name.
    pub(super) fn show_shard_of(&mut self, name: &[u8]) {
        let Ok(key) = Key::from_name(name) else { return };
        let earlier = self.map.shards.iter().filter(|shard| shard.start[..] <= *key.as_bytes());
        let shard = earlier.max_by(|a, b| a.start.cmp(&b.start)).map(|shard| shard.shard);
        self.show(Screen::Grid);
        self.grid = GridCursor::default();
        self.grid.shard = Cursor::default().or(shard);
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

fn client_ids(clients: &[&ClientView]) -> Vec<u64> {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    clients.iter().map(|client| hasher.hash_one((&client.user, &client.address, &client.protocol))).collect()
}

/// Whether any of `texts` contains `filter`, which must be in lower case.
fn contains<const N: usize>(filter: &str, texts: [&str; N]) -> bool {
    filter.is_empty() || texts.iter().any(|text| text.to_lowercase().contains(filter))
}
